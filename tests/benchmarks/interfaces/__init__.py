"""The fixed costs of what users run, each beside a plain baseline."""
