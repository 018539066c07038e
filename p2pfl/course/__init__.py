"""Courses, in which p2pfl trains for you. These files read and check a course file, and the folders run it."""
