"""Methods on tables with differential privacy; see p2pfl/rounds/sums/noisy.py."""
