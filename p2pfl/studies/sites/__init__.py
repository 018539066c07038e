"""A site and its federation: its settings, the other members, and how studies and jobs reach them."""
