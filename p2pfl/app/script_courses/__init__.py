"""Runs the `Group` of a script as a course: with a server, or in gossip."""
