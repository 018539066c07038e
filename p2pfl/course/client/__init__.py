"""Clients that train with the user's own code: a loop, a function or a Flower client."""
