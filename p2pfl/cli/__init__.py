"""The commands of p2pfl, one per file, each with its options."""
