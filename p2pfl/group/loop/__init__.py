"""A member's program: its calls, and its loops of rounds."""
