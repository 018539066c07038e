"""The definitions of metrics, which tasks, evaluations and verdicts share. Needs no torch."""
