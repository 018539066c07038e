"""What a job is, how a site stores it, and the interface by which it runs."""
