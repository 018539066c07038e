"""The result of `statistics` as people see it."""
