"""Sizes and speeds of clients, which the server asks for before it first draws among them; see `course.ask`.

FederatedScope's clients put them into the message by which they join (Y. Xie et al., VLDB 2023,
https://arxiv.org/abs/2204.05011). Deviations: a host knows its examples only once it has a seat, so the server asks
after that; and the speed is measured, not read from a file.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress

from p2pfl.compute.job import FitJob
from p2pfl.compute.speed import estimate_seconds
from p2pfl.errors import ImpossibleValue
from p2pfl.learn.bare_model import BareModel
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.server.client_sampling import ClientRecord
from p2pfl.rounds.server.round_rules import RoundRules
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["ClientProfile", "FetchProfile", "ProfileCollector", "ProfileServer"]

log = logging.getLogger("p2pfl.rounds")


class ClientProfile(Message, reveals=Reveals.PROFILE):
    """The answer to FetchProfile: the examples of a client, and the time of one training. 0: not told."""

    num_examples: int
    seconds: float

    def __post_init__(self) -> None:
        if self.num_examples < 0 or not 0 <= self.seconds < math.inf:
            raise ImpossibleValue("the examples and the seconds of a profile must be finite and not negative")


class FetchProfile(Request[ClientProfile], reveals=Reveals.NOTHING):
    """Tell me what `course.ask` lists."""


class ProfileServer:
    """A client's role that tells its server what the course lists, and nothing else. It measures only once."""

    accompanies = True  # the client's role ends the node

    def __init__(self, learner: Learner, asked: Collection[str], obey: Callable[[Peer], Awaitable[None]]) -> None:
        """`asked`: course.ask; `obey` raises unless a peer is the server."""
        self._obey = obey
        self._learner = learner
        self._asked = asked
        self._seconds: float | None = None

    @FetchProfile.handler
    async def profile(self, request: FetchProfile, peer: Peer) -> ClientProfile:
        await self._obey(peer)
        learner, shard = self._learner, self._learner.shard
        if shard is None or isinstance(learner.model, BareModel):  # only the site's own code has the examples
            return ClientProfile(0, 0.0)
        if "speed" in self._asked and self._seconds is None:
            seed = seed_of(learner.seed, "speed", learner.seat)
            job = FitJob(learner.model.initial, learner.model, shard, learner.train, seed, 0)
            self._seconds = await estimate_seconds(learner.compute, job)
        return ClientProfile(shard.stated if "examples" in self._asked else 0, self._seconds or 0.0)


class ProfileCollector:
    """The part of a server that asks its clients."""

    accompanies = True  # the server's role ends the node

    async def ask(self, node: Node, seats: Sequence[int], rules: RoundRules) -> dict[int, ClientRecord]:
        """Ask those of these clients that are linked, and give an empty record for each without an answer.

        With a deadline they have at least `rejoin_seconds`, because an adaptive one may begin far too short.
        """
        seconds = max(rules.deadline_seconds, rules.rejoin_seconds) if rules.deadline_seconds else None
        peers = {peer: seat for seat in seats if (peer := node.at(seat)) is not None}
        told: dict[int, ClientRecord] = {}
        asking = node.ask_all(peers, FetchProfile(), rejoin_seconds=0.0)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds), asking as replies:
                async for peer, profile in replies:
                    if profile.num_examples <= rules.most_examples:
                        told[peers[peer]] = ClientRecord(profile.seconds, profile.num_examples)
        if silent := len(peers) - len(told):
            log.warning("course.ask: %d of %d answers are missing; the sampler learns from updates", silent, len(peers))
        return {seat: told.get(seat, ClientRecord(0.0)) for seat in peers.values()}
