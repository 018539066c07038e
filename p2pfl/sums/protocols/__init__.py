"""The steps of secure sums, without I/O."""
