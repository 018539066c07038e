"""Finds the `GradScaler` of a loop. Without its scale, a restarted site would skip steps to find it again."""

import gc
import weakref
from collections.abc import Sequence
from typing import Any

from torch.amp import GradScaler

__all__ = ["OwnScaler"]


class OwnScaler:
    """Chooses among the scalers that exist before a loop."""

    def __init__(self, found: Sequence[Any], named: Sequence[Any], *, trains_alone: bool) -> None:
        """`trains_alone`: whether all optimizers in the process are this loop's."""
        self.scaler: GradScaler | None = None
        self.has_second = False
        """Whether the loop's steps have gone through a further one, which `local` lacks."""
        own = _enabled(named)
        self._unnamed = weakref.WeakSet(each for each in _enabled(found) if each not in own)
        if len(own) == 1:
            self.scaler = own[0]
        elif trains_alone and not own and len(self._unnamed) == 1:  # its first steps may all be skipped
            (self.scaler,) = self._unnamed

    def note_step(self, optimizer: object) -> None:
        """Call it within a step of one of the loop's optimizers."""
        for each in self._unnamed:
            if id(optimizer) in vars(each).get("_per_optimizer_states", ()):
                self.scaler = self.scaler or each
                self.has_second |= each is not self.scaler

    def candidates(self) -> list[GradScaler]:
        """Those that may be the one which the loop has had before a restart."""
        if self.scaler is not None:
            return [self.scaler]
        if len(self._unnamed) > 1:
            gc.collect()  # one may be left over from an earlier fold
        return list(self._unnamed)


def _enabled(objects: Sequence[Any]) -> list[GradScaler]:
    return [each for each in objects if isinstance(each, GradScaler) and vars(each).get("_enabled")]
