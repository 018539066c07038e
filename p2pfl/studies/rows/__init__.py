"""The data that a site serves, and the record of the rows behind its answers."""
