"""Five kinds of real model, each trained masked, unmasked and pooled: `python -m tests.benchmarks.real_models`."""
