"""Search for good settings of a course, for `p2pfl tune`."""
