"""Options, their parser, output on a terminal, and exit codes."""
