"""The protocol among equal peers, who agree and add without a server. Nothing here knows of training."""
