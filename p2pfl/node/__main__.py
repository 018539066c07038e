"""Runs a node on this host: `python -m p2pfl.node`."""

import sys

from p2pfl.cli.main import run

if __name__ == "__main__":
    run(["node", *sys.argv[1:]])
