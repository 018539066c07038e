"""Callbacks that let the trainers of other libraries train in a group or a course. Each needs its library."""
