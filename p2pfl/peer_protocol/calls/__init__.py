"""The calls of a `Group`: each member tells the leader of its call, and the result is committed as a step."""
