"""The one way into a course, for every kind of site, and the hub's half of each exchange. Nothing here loads torch."""
