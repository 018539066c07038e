"""The server and the edge servers, which have no script and no data."""
