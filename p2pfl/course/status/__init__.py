"""The status of a node or a run: the live page, metrics for operators, and charts."""
