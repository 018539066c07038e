"""Statistics, regression and trees on the tables of several sites."""
