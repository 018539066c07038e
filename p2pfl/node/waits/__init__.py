"""How long a node waits for its peers: deadlines, polls, and the rule for stragglers."""
