"""What a node proves and checks: signed records and statements, invitations, and the key of its network."""
