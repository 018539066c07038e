"""Checkpoints of a simulation, each one safetensors file with all values that are no tensors as JSON in its header.

A simulation with checkpoints is a chain of simulated worlds. At a checkpoint all nodes pause and the world ends. The
next world begins with the saved states of the roles, even if the process was not interrupted. A resumed run therefore
gives the same bytes as an uninterrupted one. The file is not trusted: it is read as data, never executed.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import orjson
from safetensors import SafetensorError, safe_open

from p2pfl.course.run_files import CHECKPOINT
from p2pfl.errors import ConfigError
from p2pfl.rounds.algorithm import RoleState, as_tensor
from p2pfl.system.atomic import whole_file

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["Checkpoint", "RunTotals"]


@dataclass(frozen=True, slots=True)
class RunTotals:
    """The progress and the totals of a run so far."""

    round: int = 0  # rounds that have been run
    every: int = 0  # rounds between two checkpoints; 0: no checkpoints
    seconds: float = 0.0  # virtual
    packets: int = 0
    bytes: int = 0
    down_bytes: int = 0  # the part of `bytes` that the server sent
    up_bytes: int = 0  # the part that the server received
    missing: int = 0
    flops: float | None = 0.0  # of training; None: unknown
    trace: str = ""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A run between two rounds. `roles` has the saved states of each seat's roles."""

    standing: RunTotals = field(default_factory=RunTotals)
    roles: Mapping[int, Sequence[RoleState]] = field(default_factory=dict)

    def save(self, folder: Path) -> None:
        """Write the checkpoint into `folder`, replacing the previous one atomically."""
        from safetensors.torch import save_file  # noqa: PLC0415 - loads torch

        tensors: dict[str, Tensor] = {}
        plain: dict[str, float | str] = {}
        for seat, states in self.roles.items():
            for number, state in enumerate(states):
                for name, value in state.items():
                    key = f"{seat}/{number}/{name}"
                    if isinstance(value, int | float | str):
                        plain[key] = value
                    else:
                        # safetensors rejects tensors that share memory, and those that are channels-last
                        tensors[key] = as_tensor(value).detach().clone().contiguous()
        text = {"standing": orjson.dumps(asdict(self.standing)).decode(), "plain": orjson.dumps(plain).decode()}
        with whole_file(folder / CHECKPOINT, durable=False) as part:
            save_file(tensors, part, text)

    @classmethod
    def load(cls, folder: Path) -> Checkpoint:
        """Read the checkpoint of `folder`. Raises ConfigError if it is missing or damaged."""
        path = folder / CHECKPOINT
        if not path.is_file():
            raise ConfigError(
                f"--resume: {folder} has no {CHECKPOINT}; only a simulation with --checkpoint-every writes one"
            )
        try:
            with safe_open(path, "pt") as file:
                values: dict[str, Tensor | int | float | str] = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - `file` cannot be iterated
                text = file.metadata() or {}
            values |= msgspec.json.decode(text["plain"], type=dict[str, int | float | str])
            standing = msgspec.json.decode(text["standing"], type=RunTotals)
            roles: dict[int, dict[int, dict[str, Tensor | int | float | str]]] = {}
            for key, value in values.items():
                seat, number, name = key.split("/", 2)
                roles.setdefault(int(seat), {}).setdefault(int(number), {})[name] = value
        except (SafetensorError, msgspec.MsgspecError, KeyError, ValueError, OSError) as error:
            raise ConfigError(f"--resume: {path} is damaged ({error}); start again without --resume") from error
        return cls(standing, {seat: [states[number] for number in sorted(states)] for seat, states in roles.items()})
