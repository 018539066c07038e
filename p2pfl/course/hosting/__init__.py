"""A node of a course on a real host: its enrolment, its run and its end."""
