"""The verdict at the end of a run: how good the model is on held-out rows, and whether each site has gained."""
