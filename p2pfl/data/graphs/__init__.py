"""Examples that are nodes of a graph."""
