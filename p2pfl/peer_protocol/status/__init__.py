"""Watches a group: whom it waits for, who is left out, and the status that says so."""
