"""Finds the rows of a trained model for users and items that are given by their ids."""

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.data.ids import UNKNOWN, Vocabulary
from p2pfl.data.names import listed
from p2pfl.data.rating_ids import PAIR, roles_of_columns
from p2pfl.errors import require
from p2pfl.host.monitoring.words import counted

__all__ = ["PairsByName", "unknown_notes", "with_pairs_by_name"]

log = logging.getLogger("p2pfl.app")

_UNKNOWN_ROWS = "unknown_rows"  # an attribute of the pairs, by which one hook tells the other


def unknown_notes(cells: Mapping[str, Any], rows: Tensor) -> tuple[str, ...]:
    """Notes on the ids that a model lacks. `cells`: the ids by kind; `rows`: (pairs, 2) their rows, or UNKNOWN."""
    notes = []
    for column, kind in enumerate(PAIR):
        if places := (rows[:, column] == UNKNOWN).nonzero()[:, 0].tolist():
            names = [*dict.fromkeys(str(cells[kind][place]) for place in places)]
            lacks = f"the model does not know the {kind}{'s' * (len(names) > 1)} {listed(names)}"
            notes.append(f"{lacks}, so it predicts nothing for {counted(len(places), 'row')}")
    return tuple(notes)


@dataclass(frozen=True, slots=True, eq=False)
class PairsByName:
    """Hooks by which a module takes a data frame with the ids of users and items. An unknown id gives NaN."""

    ids: Vocabulary

    def before(self, module: nn.Module, given: tuple[Any, ...]) -> tuple[Any, ...]:
        """Replaces a data frame of pandas or polars by the rows of its ids."""
        if not given or not hasattr(given[0], "columns"):
            return given
        roles = roles_of_columns(name for name in given[0].columns if isinstance(name, str))
        require(roles.keys() >= set(PAIR), "the data frame lacks the column 'user' or 'item'; give it both")
        cells: dict[str, list[str]] = {kind: [str(cell) for cell in given[0][roles[kind]]] for kind in PAIR}
        rows = torch.from_numpy(np.stack([self.ids[kind].rows_of(cells[kind]) for kind in PAIR], 1))
        for note in unknown_notes(cells, rows):
            log.warning("%s", note)
        rows = rows.to(next(module.parameters(), rows).device)
        pairs = rows.clamp(min=0)
        setattr(pairs, _UNKNOWN_ROWS, (rows == UNKNOWN).any(1))
        return pairs, *given[1:]

    def after(self, module: nn.Module, given: tuple[Any, ...], outputs: Any) -> Any:
        """Replaces the outputs for unknown ids."""
        unknown = getattr(given[0], _UNKNOWN_ROWS, None) if given else None
        return outputs if unknown is None else outputs.index_put((unknown,), outputs.new_tensor(torch.nan))


def with_pairs_by_name(module: nn.Module, ids: Vocabulary) -> nn.Module:
    """The module, which now also takes a data frame if it is one for ratings."""
    if "user" in ids:
        hooks = PairsByName(ids)
        module.register_forward_pre_hook(hooks.before)
        module.register_forward_hook(hooks.after)
    return module
