"""Stops a site whose training changes tensors that the mean does not get, so that each site would end with its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from p2pfl.privacy.gate import Gate
from p2pfl.script.backend.models import SharedModel
from p2pfl.system.offload import offload
from p2pfl.text import joined

if TYPE_CHECKING:
    from p2pfl.modules.checksums import FrozenChecksums
    from p2pfl.modules.followers import LocalAverage

__all__ = ["UnsharedWatch"]


class UnsharedWatch:
    """Watches the frozen parameters of one loop, and the moving averages in its `local`."""

    def __init__(self, model: SharedModel, copies: Sequence[Any], gate: Gate) -> None:
        """`copies`: see `LocalObjects.possible_averages`. It blocks."""
        self._model = model
        self._gate = gate
        self._checksums: FrozenChecksums | None = None
        self._averages: list[LocalAverage] = []
        frozen = model.frozen()
        self._numel = sum(tensor.numel() for tensor in frozen.values())
        if model.module is not None:
            from p2pfl.modules.checksums import FrozenChecksums  # noqa: PLC0415 - needs torch
            from p2pfl.modules.followers import LocalAverage  # noqa: PLC0415 - needs torch

            self._checksums = FrozenChecksums(frozen) if frozen else None
            self._averages = [LocalAverage(each) for each in copies]

    def begin_round(self) -> None:
        for average in self._averages:
            average.begin(self._model.shared().values())

    async def check(self) -> None:
        """Call it before an update leaves. Raises PolicyError and InvalidTree."""
        self._model.check_whole()
        for average in self._averages:
            if average.has_only_followed(self._model.shared().values()):
                self._gate.stop(
                    "local_average",
                    f"the {average.name} in local follows this site's own steps, so each site would end with another "
                    "model, which shows its training",
                    "share it, as in group.rounds([model, average], ...) in a new run, or update it after the mean",
                )
        if self._checksums is None:
            return
        frozen = self._model.frozen()
        changed = await offload(self._numel, self._checksums.changed, frozen)
        # The mean raises for one that was unfrozen. A run that has begun without a follower must still resume.
        names = [name for name in changed if not (frozen[name].requires_grad or name in self._model.followers)]
        if names:
            self._gate.stop(
                "dropped_change",
                f"the training has changed {joined(names, most=3)}, which was frozen when the loop began, and is not "
                "shared",
                "in a new run, freeze it only within the loop, or name its layer in local",
            )

    def close(self) -> None:
        for average in self._averages:
            average.close()
