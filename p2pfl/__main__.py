"""Runs the command `p2pfl` as `python -m p2pfl`, for when it is not on the PATH."""

from p2pfl.cli.main import run

if __name__ == "__main__":
    run()
