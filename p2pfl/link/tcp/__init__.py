"""TCP listeners, addresses and limits for connections."""
