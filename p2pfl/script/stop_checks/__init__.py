"""The checks that guess at a mistake in a script, one file for each word. A check can only stop a run."""
