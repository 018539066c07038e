"""Decides whether a site takes part in a study or a job, and when a person must be asked."""
