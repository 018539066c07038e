"""The credentials of a node: signed records and statements, invitations, and the key of its network."""
