"""The status of a node, and the pages that show it: /healthz, /metrics and /live."""
