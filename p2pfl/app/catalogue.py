"""The public import path of app/course/catalogue.py."""

from p2pfl.app.course.catalogue import COURSES, MODULES

__all__ = ["COURSES", "MODULES"]
