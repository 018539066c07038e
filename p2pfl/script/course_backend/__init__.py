"""The back end with a server or in gossip, which runs a script's `Group` as a course."""
