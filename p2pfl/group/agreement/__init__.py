"""Members agree on a founder, a leader and one state after another. Courses among peers use this half too."""
