"""Rounds on slow, distant lines; see __main__.py."""
