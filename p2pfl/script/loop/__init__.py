"""A script's stay in a run, and its loops of rounds."""
