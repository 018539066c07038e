"""A site's loop of rounds. It gets each round from trainings.py, and its update leaves through updates.py."""
