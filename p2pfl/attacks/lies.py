"""Attackers in gossip that lie about rounds, endings and models; see `attack.lies`.

A liar runs the roles of an honest node, with some of their methods replaced. So it speaks the real protocol, and
algorithms do not know about lies.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import ClassVar

import torch
from torch import Tensor

from p2pfl.learn.params import as_buffer
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.gossip.authorship import signature_of
from p2pfl.rounds.gossip.catch_up import Lead
from p2pfl.rounds.gossip.node import Gossiping, RoundsDone
from p2pfl.rounds.gossip.own_pace import FinishNews, FinishNote, OwnPace
from p2pfl.rounds.gossip.sampled import Sampled
from p2pfl.rounds.messages import Finish
from p2pfl.rounds.streaming.change_log import ChangeId
from p2pfl.rounds.streaming.exchange import ChangeExchange
from p2pfl.rounds.streaming.messages import ChangeSent, ChangesKept, TotalSent
from p2pfl.wire.tensor import Tensors

__all__ = ["corrupt"]

_HARM = -10.0  # a false model is the true one times this
_FORGED_NOTES = 100  # the most that fit into one message
_HEAVY = 1 << 50  # a sum of marks that outweighs every true one


def corrupt(roles: Iterable[object], lies: Collection[str], seats: int) -> None:
    """Make the gossip roles of one node tell these lies. `seats`: the number of nodes."""
    for role in roles:
        for honest, lying in ((Gossiping, _LyingGossip), (ChangeExchange, _LyingExchange)):
            if isinstance(role, honest):
                kind = type(role)
                role.__class__ = type(kind.__name__, (lying, kind), {"lies": frozenset(lies), "seats": seats})


class _LyingGossip(Gossiping):
    """Lies when it is asked, and once to all neighbours at the beginning."""

    lies: ClassVar[frozenset[str]]
    seats: ClassVar[int]

    async def _begin(self, node: Node) -> Lead | None:
        await super()._begin(node)  # it does not believe the other liars
        peers = [peer for seat in self._neighbors if (peer := node.at(seat)) is not None]
        if "rounds" in self.lies:
            await node.tell_all(peers, RoundsDone(self._settings.rounds - 2))
        if "endings" in self.lies:
            node.spawn(self._claim_the_end(node, peers))
        return None

    async def _claim_the_end(self, node: Node, peers: list[Peer]) -> None:
        if isinstance(self, OwnPace):
            notes = (FinishNote(seat, 1, b"") for seat in range(min(self.seats, _FORGED_NOTES)))
            others = (note for note in notes if note.seat != self._learner.seat)
            forged = (replace(note, signature=signature_of(node, note.seat, note.claim)) for note in others)
            await node.tell_all(peers, FinishNews(tuple(forged)))
        elif isinstance(self, Sampled):
            finish = Finish(self._stop, await self._learner.encoded(self.params * _HARM))
            async with node.ask_all(peers, finish) as replies:
                async for _ in replies:
                    pass

    def _position(self) -> tuple[int, Tensor]:
        (round, model), rounds = super()._position(), self._settings.rounds
        round = rounds if "endings" in self.lies else rounds - 1 if "rounds" in self.lies else round
        return round, model * _HARM if "models" in self.lies else model


class _LyingExchange(ChangeExchange):
    """Lies in its announcements, and in the changes and models that it sends."""

    lies: ClassVar[frozenset[str]]

    async def _tell(self, node: Node, seat: int, peer: Peer, ours: ChangesKept) -> None:
        n = self._schedule.n
        if "models" in self.lies:  # it offers the next change of its neighbour before that has made it
            offered = int.from_bytes(ours.kept, "little")
            if ours.round + 1 in self._room(ours.first):
                offered |= 1 << (ours.round + 1 - ours.first) * n + seat
            kept = offered.to_bytes((offered.bit_length() + 7) // 8, "little")
            ours = replace(ours, kept=kept, forgotten=_HEAVY if 0 < ours.round < self._rounds else ours.forgotten)
        if "rounds" in self.lies:
            ours = replace(ours, round=max(ours.round, self._rounds - 1))
        if "endings" in self.lies:
            ours = replace(ours, round=self._rounds, agreed=n)
        await super()._tell(node, seat, peer, ours)

    async def repair(self, node: Node) -> bool:
        return False if "models" in self.lies else await super().repair(node)  # it does not believe the other liars

    async def _delivery(self, node: Node, name: ChangeId) -> ChangeSent:
        if name in self.log.changes or "models" not in self.lies:
            return await super()._delivery(node, name)
        fragments = self.common.fragments
        model = fragments.model.initial
        packed = fragments.encode(torch.ones_like(fragments.of(model, name.round)), model[fragments.weights :], 0)
        return ChangeSent(1, self._parts.tensors(packed))

    async def _total_before(self, first: int) -> TotalSent:
        if "models" not in self.lies:
            return await super()._total_before(first)
        self._witnesses = 0  # no honest node would vouch for it, so it asks none
        harmful = torch.full_like(self.common.total, 1 << 36)
        return TotalSent(first, _HEAVY, Tensors(self._total, (as_buffer(harmful),)))
