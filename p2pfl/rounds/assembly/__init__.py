"""Assembles the roles of a course with a server from its settings."""
