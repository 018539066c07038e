"""Clips tensors and adds noise to them. privacy/ plans the noise, and keeps its account."""
