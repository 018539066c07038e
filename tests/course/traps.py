"""A user's file that leaves a trace when it is run."""

from itertools import count
from pathlib import Path

__all__ = ["Trap"]

_TEXT = """from pathlib import Path
from torch import nn
from p2pfl.algorithms import FedAvgSettings, Strategy, Averaging, Training, server_algorithm
Path(__file__).with_suffix(".ran").touch()
def net(input_shape, outputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, outputs))
MINE = server_algorithm(
    "mine", FedAvgSettings, lambda learner, _: Strategy(learner.parts, learner.parts, Averaging, Training)
)
"""


class Trap:
    """A file with a model and an algorithm. It is armed when it is made."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.model, self.algorithm = f"{file}:net", f"{file}:MINE"
        self._times = count(1)
        self.arm()

    def arm(self) -> None:
        """Remove the trace, and change the file: one that has been run is not run again until it changes."""
        self.file.with_suffix(".ran").unlink(missing_ok=True)
        self.file.write_text(_TEXT + "#" * next(self._times), encoding="utf-8")

    @property
    def ran(self) -> bool:
        return self.file.with_suffix(".ran").exists()
