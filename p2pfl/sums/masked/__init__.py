"""Masked sums that outlive lost members, on a node."""
