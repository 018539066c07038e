"""Simulates an ordinary script as all members of a `Group`: in one process, with real masks and votes."""
