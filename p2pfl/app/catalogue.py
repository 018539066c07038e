"""The public import path of app/course/catalogue.py."""

from p2pfl.app.course.catalogue import ALGORITHMS, CATALOGUE, COURSES

__all__ = ["ALGORITHMS", "COURSES", "MODULES"]

MODULES = {name: f"{CATALOGUE[name].kind}.{CATALOGUE[name].module}" for name in CATALOGUE}
"""By name, the module in p2pfl.algorithms that has the algorithm."""
