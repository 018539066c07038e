"""The message flow of a course as a graph, for `p2pfl check`."""
