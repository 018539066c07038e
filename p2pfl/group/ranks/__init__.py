"""A site with several ranks as one member. Only the first rank has a node, and speaks for all."""
