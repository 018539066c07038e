"""The public import path of app/simulation/run.py."""

from p2pfl.app.simulation.run import Outcome, simulate

__all__ = ["Outcome", "simulate"]
