"""Equal rows, partitions by a user's function, and measures of how uneven a partition is."""
