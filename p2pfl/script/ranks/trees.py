"""A tree of which each rank has a copy or a shard, and of which rank 0 adds the whole."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.errors import ConfigError, InvalidTree, UserError
from p2pfl.sums.trees.flat import FlatTree, read_leaves
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout
from p2pfl.sums.trees.torch_metrics import is_metric_state
from p2pfl.sums.vectors import Vector
from p2pfl.wire.arrays import bytes_of, to_torch
from p2pfl.wire.tensor import TensorSpec

if TYPE_CHECKING:
    from p2pfl.modules.shards import TensorPart
    from p2pfl.script.ranks.job import Ranks

__all__ = ["SplitTree"]


class SplitTree:
    """Rank 0's leaves stand for the site, except sharded ones, which are put together in its host memory.

    The states of a metric are added over the ranks, as torchmetrics does.
    """

    def __init__(self, ranks: Ranks, read: Callable[[], Any]) -> None:
        """Copy this rank's share of the tree that `read` gives. If that is invalid, `whole` says so."""
        self.form: FlatTree[Any]
        """That of this rank's tree, in which a shard is a leaf."""
        self._ranks = ranks
        self._layout: TreeLayout  # of the whole
        self._content: Vector | None = None
        self._shards: dict[int, TensorPart] = {}  # by the numbers of their leaves
        self._states: dict[int, Any] = {}  # of metrics, likewise
        self._problem = ""
        try:
            self._copy(read())
        except UserError as error:
            self._problem = str(error)

    def _copy(self, tree: Any) -> None:
        from p2pfl.modules.mover import to_host  # noqa: PLC0415 - needs torch

        leaves, self.form = FlatTree.form_of(tree)
        self._layout = TreeLayout(tuple(leaf.whole_spec for leaf in leaves))
        shards = {number: leaf.shard for number, leaf in enumerate(leaves) if leaf.shard is not None}
        parts = to_host(shard.part for shard in shards.values())
        self._shards = {at: shards[at]._replace(part=part) for at, part in zip(shards, parts, strict=True)}
        for number, leaf in enumerate(leaves):
            if leaf.shard is None and is_metric_state(leaf.spec.name):
                self._states[number] = to_torch(leaf.spec, leaf.raw().copy().data)
        if self._ranks.is_rank_zero:
            self._content = self._layout.blank()
            places = zip(leaves, self._layout.views(self._content), strict=True)
            read_leaves((leaf, entries) for leaf, (_, entries) in places if leaf.shard is None)

    def gather(self, call: str) -> None:
        """Bring the shards and the states of metrics to rank 0. All ranks call it."""
        self._problem = self._common_problem(call)
        if self._problem:
            return
        views = [] if self._content is None else list(self._layout.views(self._content))
        for number, state in self._states.items():
            self._ranks.add_up(state)
            if self._ranks.is_rank_zero:
                _, entries = views[number]
                entries.view(np.uint8)[:] = bytes_of(state)
        try:
            for number, whole in self._ranks.gathered(call, self._shards):
                _, entries = views[number]
                entries.view(np.uint8)[:] = bytes_of(whole)
        except ConfigError as error:
            self._problem = str(error)
        for number, shard in self._shards.items():  # from here on, only their types and places matter
            self._shards[number] = shard._replace(part=shard.part.new_empty(0))

    def _common_problem(self, call: str) -> str:
        """A reason why the ranks' trees do not make one tree; empty if they do."""
        own = None if self._problem else [self._layout.encoded.tobytes().decode(), list(self._shards)]
        problems, forms = zip(*self._ranks.exchange(call, [self._problem, own]), strict=True)
        if any(problems):
            return str(next(filter(None, problems)))
        first, *others = (TreeLayout.parse(np.frombuffer(text.encode(), np.uint8)) for text, _ in forms)
        for other in others:
            if difference := first.difference(other, "on another rank"):
                return f"{difference}; give {call} the same tensors on every rank, whole or sharded"
        if any(form != forms[0] for form in forms):
            return f"a tensor is sharded on some ranks only; give {call} the same tensors on every rank"
        return ""

    @property
    def is_valid(self) -> bool:
        """After `gather`, all ranks have the same answer."""
        return not self._problem

    def whole(self) -> FlatTree[None]:
        """The site's tree, for rank 0. Raises InvalidTree."""
        if self._problem:
            raise InvalidTree(self._problem)
        assert self._content is not None, "only rank 0 has it, until the result has come"
        return FlatTree.of_bytes(self._layout, self._content)

    def release(self) -> None:
        """Free the copy of the whole."""
        self._content = None

    def scatter(self, call: str, result: TreeBytes | None) -> Vector:
        """This rank's share of rank 0's result, as the content for `form`. All ranks call it."""
        if not self._shards:
            own = self._layout.blank() if result is None else self._layout.joined(result)
            self._ranks.broadcast(_as_tensor(own))
            return own
        own = self.form.layout.blank()
        places = list(self.form.layout.views(own))
        wholes = [] if result is None else list(self._layout.views(result))
        for number, (_, entries) in enumerate(places):
            if number not in self._shards:
                if wholes:
                    entries[:] = wholes[number][1]
                self._ranks.broadcast(_as_tensor(entries))
        tensors = {at: to_torch(spec, entries.view(np.uint8).data) for at, (spec, entries) in enumerate(wholes)}
        for number, part in self._ranks.scattered(call, self._shards, tensors):
            _, entries = places[number]
            entries.view(np.uint8)[:] = bytes_of(part)
        return own


def _as_tensor(entries: Vector) -> Any:
    raw = entries.view(np.uint8)
    return to_torch(TensorSpec("", "u8", raw.shape), raw.data)
