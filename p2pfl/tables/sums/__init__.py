"""Exact sums over the rows of all sites, masked or plain, in one round trip each. Nothing here needs torch."""
