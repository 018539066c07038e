"""Trees and clusters as the results of a course."""
