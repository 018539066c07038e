"""The adapter between a user's torch module and p2pfl. It knows torch, and nothing of groups or courses."""
