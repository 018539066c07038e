"""Scripts that sites list in site.toml, and the jobs that name them. No code travels."""
