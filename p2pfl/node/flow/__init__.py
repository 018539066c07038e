"""Flow control and accounting within a link: windows, streams, quotas and counts."""
