"""Shows the progress of a course's rounds on a terminal."""
