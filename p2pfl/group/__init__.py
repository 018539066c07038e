"""Equal peers that agree without a server. Nothing here knows of courses or training."""
