"""A node as a member of a run: its site and folder, its admission, and its links."""
