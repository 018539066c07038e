"""Methods that work on the tables of all sites by exact sums, without a model to train."""
