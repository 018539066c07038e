"""Sites whose rows lie on different planes, and which come and go. Least squares says where any of them should end."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import p2pfl

__all__ = ["ELECTED", "Planes"]

ELECTED = {"course.coordinator": "elect"}
_COLUMNS = 4


@dataclass
class Planes:
    """Five sites, which all train. A round takes one second."""

    folder: Path
    rows: Sequence[int] = (20, 40, 30, 60, 50)
    events: list[Any] = field(default_factory=list)

    def __post_init__(self) -> None:
        rng = torch.Generator().manual_seed(0)
        self.x = [torch.randn(count, _COLUMNS, generator=rng) for count in self.rows]
        self.y = [x @ torch.randn(_COLUMNS, generator=rng) for x in self.x]

    def run(self, settings: Mapping[str, Any], offline: Mapping[int, Sequence[float]]) -> Any:
        """`offline`: by seat, the seconds at which it goes, returns, goes again and so on."""
        trace = self.folder / "trace.csv"
        changes = (f"{seat},{at},{turn % 2}" for seat, times in offline.items() for turn, at in enumerate(times))
        trace.write_text("\n".join(["seat,seconds,online", *(f"{seat},0,1" for seat in offline), *changes]))
        usual = {
            "course.round_seconds": 1,
            "course.evaluate": "none",
            "topology.n": len(self.rows),
            "data.task": "regression",
            "data.standardise": False,
            "partition.scheme": "own",
            "train.steps": 3,
            "train.batch_size": 100,
            "train.lr": 0.05,
            **({"availability.trace": str(trace)} if offline else {}),
        }
        return p2pfl.simulate(
            {},
            settings=usual | dict(settings),
            model=lambda: torch.nn.Linear(_COLUMNS, 1, bias=False),
            data={seat: (x, y, x, y) for seat, (x, y) in enumerate(zip(self.x, self.y, strict=True))},
            told=lambda _, seat, event: self.events.append(event),
        )

    def optimum(self, seats: Iterable[int], *, equal: bool = False) -> Tensor:
        """The weights with the least loss over all rows of these sites. `equal`: the least mean of their losses."""
        scales = {seat: self.rows[seat] ** -0.5 if equal else 1.0 for seat in seats}
        x = torch.cat([self.x[seat] * scale for seat, scale in scales.items()])
        y = torch.cat([self.y[seat] * scale for seat, scale in scales.items()])
        return torch.linalg.lstsq(x, y[:, None]).solution[:, 0]

    def told(self, kind: type) -> list[Any]:
        """The events of one kind."""
        return [event for event in self.events if isinstance(event, kind)]
