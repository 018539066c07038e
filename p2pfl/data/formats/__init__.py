"""The readers of earlier releases, which p2pfl/formats/ chooses for their runs by `data.reading`."""
