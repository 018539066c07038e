"""Differential privacy in gossip: each node clips its update and adds noise before it sends its model.

In the mode `ldp`, each node adds its own noise. In the mode `decor`, most of the noise cancels between neighbours, so
that their mean is more exact than each single model:

Y. Allouah, A. Koloskova, A. El Firdoussi, M. Jaggi, R. Guerraoui: "The Privacy Power of Correlated Noise in
Decentralized Learning", ICML 2024, https://arxiv.org/abs/2405.01031.

    y_i = x_i + clip(trained - x_i) + N(0, (z clip)²) + the sum over neighbours j of v_ij,    v_ij = -v_ji

Both ends of a link draw v_ij from a key, which they agree on by X25519 when they meet. The key lasts as long as both
processes. Noise for a neighbour without a key is drawn in secret: it does not cancel, but protects as much.

The noise protects a node against `privacy.colluders` others, at least one. These may see all messages and share all
that they know, including the noise that each of them has in common with the node. More colluders may learn more than
epsilon says.

Deviation: if a neighbour is lost in the middle of a round, its noise is still added. It does not cancel, which makes
the mean less exact. Without it, the node and its neighbours would have less privacy than they were charged for.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from torch import Tensor

from p2pfl.crypto.noise import KeyPair, dh, hkdf
from p2pfl.errors import HandshakeFailed, ImpossibleValue, RemoteProtocolError
from p2pfl.learn.noise.clipping import clipped, gaussian
from p2pfl.learn.training.train import FitResult
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.privacy.account import Account, PlanUsed
from p2pfl.privacy.noise import Keyed, Source, source_of
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.wrappers.noisy import check_model
from p2pfl.topology.schedule import Schedule
from p2pfl.topology.weights import Missing
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["AgreeOnNoise", "NoiseKey", "Noisy", "Pairing", "noisy"]

_KEY_BYTES = 32
_KEY_SECONDS = 10.0  # time for a linked neighbour to send its key; after that, the noise for it is drawn in secret


class NoiseKey(Message, reveals=Reveals.NOTHING):
    """The sender's public key, as hex."""

    public: str

    def __post_init__(self) -> None:
        _check_key(self.public)


class AgreeOnNoise(Request[NoiseKey], reveals=Reveals.NOTHING):
    """The sender's public key, as hex, to agree on noise that cancels between both nodes.

    The answer is the receiver's key.
    """

    public: str

    def __post_init__(self) -> None:
        _check_key(self.public)


def _check_key(public: str) -> None:
    if len(bytes.fromhex(public)) != _KEY_BYTES:
        raise ImpossibleValue(f"a public key has {_KEY_BYTES} bytes, as hex")


class Pairing:
    """A role that agrees on a key with each neighbour. The keys are new in each process, and are never saved."""

    def __init__(self, neighbors: Iterable[int]) -> None:
        self._neighbors = tuple(neighbors)
        self._own = KeyPair()
        self._secrets: dict[int, bytes] = {}
        self._used: dict[int, int] = {}  # by seat: the last round for which noise was drawn
        self._node: Node | None = None

    async def run(self, node: Node) -> None:
        """Start the role. It only asks and answers."""
        self._node = node

    async def agree(self, seats: Iterable[int]) -> None:
        """Ask linked neighbours for their keys, if they are still missing. They have a limited time to answer."""
        node = self._node
        assert node is not None, "the role must be running"
        peers = [peer for seat in seats if seat not in self._secrets and (peer := node.at(seat)) is not None]
        asking = node.ask_all(peers, AgreeOnNoise(self._own.public.hex()))
        with suppress(TimeoutError):
            async with asyncio.timeout(_KEY_SECONDS), asking as replies:
                async for peer, key in replies:
                    with suppress(RemoteProtocolError):  # an invalid key counts as none
                        self._take(peer, key.public)

    def source(self, seat: int, round: int) -> Source | None:
        """The noise that we share with a neighbour in a round. None if there is no key, or if it was already used."""
        secret = self._secrets.get(seat)
        if secret is None or self._used.get(seat, -1) >= round:
            return None
        self._used[seat] = round
        return Keyed(hkdf(b"p2pfl decor v1", secret, round.to_bytes(8, "big"), _KEY_BYTES))

    @AgreeOnNoise.handler
    async def answer(self, request: AgreeOnNoise, peer: Peer) -> NoiseKey:
        """Answer with our key. A neighbour that asks again has restarted and has a new key."""
        self._take(peer, request.public)
        return NoiseKey(self._own.public.hex())

    def _take(self, peer: Peer, public: str) -> None:
        seat, theirs = require_seat(peer, *self._neighbors), bytes.fromhex(public)
        try:
            shared = dh(self._own.private, theirs)
        except HandshakeFailed as error:
            raise RemoteProtocolError(str(error)) from error
        both = b"".join(sorted((self._own.public, theirs)))
        self._secrets[seat] = hkdf(both, shared, b"pair", _KEY_BYTES)


class Noisy(Adapt):
    """Train, add noise, then mix. No model without noise is sent, or used for a later model."""

    def __init__(
        self, learner: Learner, account: Account, schedule: Schedule, pairing: Pairing | None, missing: Missing = "self"
    ) -> None:
        """`pairing`: the keys for noise that cancels between neighbours; `missing`: see Adapt."""
        super().__init__(learner.parts, missing)
        self._seat = learner.seat
        self._account = account
        self._schedule = schedule
        self._pairing = pairing
        spec = account.plan.spec
        self._clip = spec.clip
        self._sigma = account.plan.multiplier * spec.clip
        self._correlated = self._sigma * spec.correlated
        self._source = source_of(spec.deterministic_noise, learner.seed, "noise", learner.seat)
        self._charged = -1  # the last round that was charged, or that has no training

    async def fit(self, learner: Learner, params: Tensor, round: int) -> FitResult:
        if self._pairing is not None:
            await self._pairing.agree(self._schedule.at(round).neighbors(self._seat))
        try:
            self._account.charge(round)
        except PlanUsed:  # the node goes on untrained, which is free, and its neighbours need its part of the noise
            self._charged = round
            raise
        self._charged = round
        return await super().fit(learner, params, round)

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        assert self._charged >= 0, "a round must be charged before its model is sent"
        return (params + clipped(trained - params, self._clip) + self._noise(len(params))).float()

    def _noise(self, numel: int) -> Tensor:
        round, self._charged = self._charged, -1
        total = gaussian(self._source, numel, self._sigma)
        if self._pairing is not None:
            for other in self._schedule.at(round).neighbors(self._seat):
                shared = self._pairing.source(other, round) or self._source
                draw = gaussian(shared, numel, self._correlated)
                total.add_(draw, alpha=1.0 if self._seat < other else -1.0)
        return total


def noisy(steps: Adapt, context: SeatContext, pairing: Pairing | None = None) -> Adapt:
    """Replace the mixing strategy of D-PSGD if the course adds noise to whole updates. Raises ConfigError."""
    if context.privacy.plain or context.privacy.in_steps:
        return steps
    check_model(context.learner.model, context.privacy.mode)
    assert context.account is not None, "a seat with a privacy mode needs an account"
    return Noisy(context.learner, context.account, context.topology, pairing, context.settings.missing)
