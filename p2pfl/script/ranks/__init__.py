"""A site whose program runs on several ranks, as one member."""
