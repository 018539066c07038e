"""A node as a service process, whatever it runs: identity, links, logs, signals and restarts."""
