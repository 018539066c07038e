"""Paths of the release 0.2.0. The code is in app/runs/."""
