"""Opens a loop of rounds among peers, with two calls.

buffers   before a new loop whose model has buffers; see first_buffers.py
rounds    gets the global model, which in a new loop is one member's first weights
"""

import hashlib
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import msgspec

from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.peer_protocol.calls.identity import CallId, Position
from p2pfl.peer_protocol.calls.results import Loop, LoopEnd, LoopTerms
from p2pfl.peer_protocol.status.notices import ModelShared
from p2pfl.script.backend.first_weights import FirstTensors
from p2pfl.script.backend.interface import StartJudge
from p2pfl.script.backend.models import SharedModel
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.peer_backend.first_buffers import FirstBuffers
from p2pfl.script.peer_backend.first_start import PeerStart
from p2pfl.script.peer_backend.loop_calls import LoopCalls, committed_model
from p2pfl.script.peer_backend.program import Program
from p2pfl.script.stop_checks.negative_variance import VarianceCheck
from p2pfl.script.stop_checks.training import TrainingChecks
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.fragments import FRAGMENTS, has_fragments
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.system.offload import offload

__all__ = ["PeerOpener"]

_WORD_BYTES = 4


class PeerOpener:
    """The `LoopOpener` among peers. A loop is the next stage of a member's program."""

    def __init__(self, program: Program, settings: LoopSettings, starts: StartJudge | None) -> None:
        self.node = program.member.node
        self.noise = program.noise
        self.stop = program.stop
        self._program = program
        self._settings = settings
        self._starts = starts
        self._member = program.member
        self._stage = 0  # `opening` takes the next one.

    def begun_names(self) -> list[str] | None:
        common = self._member.state.common(self._program.position.stage + 1)
        return None if common is None else [leaf.name for leaf in TreeLayout.parse(common.layout).leaves]

    @asynccontextmanager
    async def opening(self, model: SharedModel) -> AsyncIterator[None]:
        await self._program.await_background()
        with self._program.turn():
            self._stage = self._program.begin_loop(self._settings.count)
            yield

    def abandon(self) -> None:
        # The script may try this loop again, and must then get the stage in which the others have it.
        self._program.move_to(self._stage - 1)

    async def open(
        self, model: SharedModel, form: FlatTree[Any], addend: TreeAddend, terms: LoopTerms, frozen: FrozenHashes
    ) -> LoopCalls:
        """Get the global model, which a new loop takes from the lowest seat."""
        settings = self._settings
        layout = form.layout
        gate = self.noise.gate
        # With the terms in its name, only members with the same terms make the same call.
        name = hashlib.blake2b(msgspec.json.encode(terms), digest_size=12).hexdigest()
        identity = CallId("rounds", layout.digest, name, Position(self._stage))

        own = FirstTensors(layout, addend.content, terms.statistics, gate, model.module, settings.first_seed)
        start = PeerStart(own, self._member)
        first = FirstBuffers(start, self._program)
        with start.answering():
            # The first weights have no mask, so the buffers in them are first replaced by their masked mean.
            await first.agree(self._stage)
            # If the loop has begun, the call holds no value, and so no leader can get this member's weights.
            has_begun = self._member.state.common(self._stage) is not None
            offered = None if has_begun else TreeAddend(first.content, 1.0)
            call = GroupCall(identity, layout, offered, terms=terms, frozen=frozen)
            start.guard(call, first.unmixed, first.means)
            common = await self._program.ask(call, form)
        note = await offload(layout.numel, own.check_replaced, common.content, common.rounds)
        if note is not None and self._member.is_new:
            self.node.emit(note)

        # The committed terms hold, which may stem from another member or from before a restart.
        statistics = self._facts().terms.statistics
        checking = partial(VarianceCheck, layout, first.content, statistics, settings.bits)
        variances = await offload(layout.numel, checking, overshoots=settings.momentum > 0)
        checks = TrainingChecks(self.node, gate, layout, statistics, variances, is_endless=settings.is_endless)
        loop = LoopCalls(self._program, settings, self._starts, self._stage, form, checks)
        self._member.site.run.report_damage()  # The loop has just read its files.
        self._program.history.begin_loop(self._outdated_finish(common.rounds))
        self._tell_what_is_shared(layout, statistics, len(model.frozen()))
        return loop

    def _facts(self) -> Loop:
        loop = committed_model(self._member, self._stage).loop
        assert loop is not None, "a common state has a loop"
        return loop

    def _outdated_finish(self, rounds: int) -> LoopEnd | None:
        """A committed `finish` that does not hold for this script, since it or the group goes on beyond that.

        A larger `count` continues a finished run.
        """
        finish = self._facts().finish
        if finish is not None and (self._settings.count > finish.count or rounds > finish.rounds):
            return finish
        return None

    def _tell_what_is_shared(self, layout: TreeLayout, statistics: tuple[int, ...], frozen_tensors: int) -> None:
        buffers = sum(math.prod(leaf.shape) for at, leaf in enumerate(layout.leaves) if at in statistics)
        size = layout.nbytes
        if self._member.commits.is_masked:
            encoding = TreeEncoding(layout, True, True, self._settings.bits, statistics, is_model=True)
            size = _WORD_BYTES * encoding.planned().words
        if self._settings.overlap and has_fragments(layout):
            size //= FRAGMENTS
        self.node.emit(ModelShared(layout.numel - buffers, buffers, frozen_tensors, size))
