"""What commands show on a terminal, and their exit codes."""
