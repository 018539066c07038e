"""Members agree on a founder, a leader and one state after another. Groups and courses among peers build on it."""
