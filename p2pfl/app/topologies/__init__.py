"""Runs the `Group` of a script as a course: with a coordinator, or in gossip."""
