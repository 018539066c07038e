"""The public import path of app/course/catalogue.py."""

from p2pfl.app.course.catalogue import ALGORITHMS, COURSES, MODULES

__all__ = ["ALGORITHMS", "COURSES", "MODULES"]
