"""Exact sums over all sites of a list, on a node."""
