"""A node as a part of a machine: its identity and trust, its port, the addresses of others, and its health."""
