"""Learning on one host: models as flat vectors, local training, compression and evaluation.

All functions are pure, over tensors. They do not know about nodes, messages or the event loop. Import the modules by
name: importing this package alone does not load torch.
"""
