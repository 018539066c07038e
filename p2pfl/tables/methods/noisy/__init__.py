"""Methods on tables with differential privacy; see p2pfl/tables/sums/noisy.py."""
