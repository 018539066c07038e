"""Equal peers that agree without a server, and `Group`, with which they add. Nothing here knows of training."""
