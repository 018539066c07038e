"""The steps of masked sums, without I/O."""
