"""The web services of the manual, as they are printed there."""
