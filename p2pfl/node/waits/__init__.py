"""The limits on a node's waits for its peers: deadlines, polls, and the rule for stragglers."""
