"""Made-up data to try p2pfl with."""
