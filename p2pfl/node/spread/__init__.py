"""In a large group, the members pass the leader's long requests on, so that the leader sends each only once."""
