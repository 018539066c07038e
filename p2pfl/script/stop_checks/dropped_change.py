"""Stops a site that makes a change which no mean will get: after a mean, of a frozen parameter or of an adapter."""

import re
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pfl.script.stop_checks.interface import Stops
from p2pfl.sums.trees.layout import TreeLayout, named_statistics
from p2pfl.system.offload import HUGE, on_thread_if
from p2pfl.text import joined

if TYPE_CHECKING:
    from p2pfl.modules.checksums import FrozenChecksums

__all__ = ["WHOLE_MODEL", "FrozenCheck", "ModelEdit", "edit_among"]

WHOLE_MODEL = "the model"  # stands for the name of a tensor, if the tensors themselves are others
_BY_FORWARD = re.compile(r"(num_batches_tracked|(weight_|\._)[uv])$")  # the latter are those of spectral norm
_FOR_TRAINED = "in a new run, freeze it only within the loop, or name its layer in local"
_FOR_MERGED = (  # PEFT keeps a layer's own weights in `base_layer`
    "merging an adapter does that, and unmerging leaves rounding errors, so within the loop score the model unmerged, "
    "or merge a copy.deepcopy of it"
)


class ModelEdit(NamedTuple):
    """A change of the model since its last load."""

    name: str
    is_weight: bool
    """Otherwise it is a buffer, which a forward pass may have moved, as it does a codebook."""

    @property
    def cause(self) -> str:
        return f"{self.name} was changed after the mean, and the global model replaces that change"

    def refuse(self, stops: Stops, *, has_overlap: bool) -> None:
        """Raises PolicyError."""
        when = "after the loop" if has_overlap else "at the top of the next round or after the loop"
        stops.stop("dropped_change", self.cause, f"make it {when}, or name its layer in local= in a new run")


def edit_among(
    changed: list[str], layout: TreeLayout, module: Any, shared: Callable[[], Mapping[str, Any]]
) -> ModelEdit | None:
    """The first of the changed tensors that an evaluation does not move. `module` is None for a tree."""
    running = {layout.leaves[at].name for at in named_statistics(layout)}
    names = [name for name in changed if name not in running and not _BY_FORWARD.search(name)]
    if not names:
        return None
    weights = names
    if module is not None and names != [WHOLE_MODEL]:
        weights = _weights_among(names, module, shared())
    return ModelEdit((weights or names)[0], is_weight=bool(weights))


def _weights_among(names: list[str], module: Any, shared: Mapping[str, Any]) -> list[str]:
    """Masks count as weights. An embedding with `max_norm` does not, since each lookup rescales its rows."""
    tables = (each for each in module.modules() if getattr(each, "max_norm", None))
    rescaled = {id(weight) for table in tables for weight in table.parameters(recurse=False)}
    weights = set(map(id, module.parameters())) - rescaled
    return [name for name in names if id(shared[name]) in weights or "mask" in name]


class FrozenCheck:
    """Watches the frozen parameters of one loop, and the settings of its adapters."""

    def __init__(
        self,
        stops: Stops,
        frozen: Callable[[], dict[str, Any]],
        followers: Collection[str],
        adapter_settings: Callable[[], dict[str, str]],
    ) -> None:
        """See `SharedModel` for the last three. It blocks."""
        self._stops = stops
        self._frozen = frozen
        self._followers = followers
        self._adapter_settings = adapter_settings
        self._first_settings = adapter_settings()
        self._checksums: FrozenChecksums | None = None
        first = frozen()
        self._numel = sum(tensor.numel() for tensor in first.values())
        if first:
            from p2pfl.modules.checksums import FrozenChecksums  # noqa: PLC0415 - needs torch

            self._checksums = FrozenChecksums(first)

    async def check(self) -> None:
        """Call it before an update leaves. Raises PolicyError."""
        self._check_settings()
        if self._checksums is None:
            return
        frozen = self._frozen()
        is_slow = self._numel >= HUGE or not all(tensor.is_cpu for tensor in frozen.values())
        changed = await on_thread_if(is_slow, self._checksums.changed, frozen)
        # The mean raises for one that was unfrozen. A run that has begun without a follower must still resume.
        names = [name for name in changed if not (frozen[name].requires_grad or name in self._followers)]
        if names:
            cure = _FOR_MERGED if all(".base_layer." in name for name in names) else _FOR_TRAINED
            self._stops.stop(
                "dropped_change",
                f"the training has changed {joined(names, most=3)}, which was frozen when the loop began, and is not "
                "shared",
                cure,
            )

    def _check_settings(self) -> None:
        """The sites compare them only at the start. AdaLoRA later chooses its ranks by each site's own gradients."""
        if not self._first_settings:
            return
        settings = self._adapter_settings()
        if changed := [key for key, digest in self._first_settings.items() if settings.get(key) != digest]:
            self._stops.stop(
                "dropped_change",
                f"the training has changed {changed[0]}, which is not shared, so each site could save another model",
                "keep the adapter's configuration as it is; with AdaLoRA, do not call update_and_allocate, or use LoRA",
            )
