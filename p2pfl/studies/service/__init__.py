"""The service that keeps a site online, and takes each job through its steps."""
