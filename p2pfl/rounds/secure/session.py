"""Secure aggregation as both sides of a course see it: the settings, and the encoding of updates.

The protocol is that of sums/secagg.py. Clients train before a session begins, so that the session is short. Its
first stage is the answer to `Enlist`, which contains the model to train from. The weight and the loss of an update are
part of the sum and are never sent separately. If the sum has differential privacy, they are not sent at all.
"""

import hashlib
import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pfl.crypto.drg import SEED_BYTES
from p2pfl.crypto.signing import Signer
from p2pfl.errors import ConfigError, require
from p2pfl.learn.noise.distributed import Distributed, DistributedGradients
from p2pfl.privacy.noise import Keyed, Source, source_of
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.privacy_names import ADDITIVE, THRESHOLD
from p2pfl.rounds.secure_settings import NARROWING, SecAggSpec
from p2pfl.rounds.server.client_roster import unseen_seats
from p2pfl.rounds.server.roll_call import Opening
from p2pfl.rounds.server.round_rules import RoundRules
from p2pfl.rounds.server.strategy import Strategy
from p2pfl.sums.encoding import MIN_BITS, Mean, Words, WordSource
from p2pfl.sums.narrow import too_few_bits
from p2pfl.sums.protocols.additive import MAX_CLIENTS
from p2pfl.sums.protocols.secagg_masks import UnmaskedSum
from p2pfl.sums.secagg import AggregationSession, SessionTerms, digest_of
from p2pfl.sums.thresholds import FEWEST_MASKED, Resilience, plan
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.sums.trees.updates import UpdateEncoding, WeightedVector, has_short_words
from p2pfl.sums.vectors import words_schema
from p2pfl.system.offload import on_thread_if
from p2pfl.wire.tensor import Schema

__all__ = ["SecAggContext", "SessionInput", "checked_opening", "distributed", "script_basis"]

_MAX_CLIENTS = 600  # per session; the list of members must fit into the head of a message
_MAX_OPEN = 256  # per session of an open course
_LONG = 1 << 18  # entries of a sum that is decoded on a thread


@dataclass(frozen=True, slots=True)
class SessionInput:
    """A client's contribution to one session."""

    update: Tensor
    """The trained model minus the received model; with `base`, the trained model."""
    weight: float
    loss: float | None
    seed: bytes
    """The seed for rounding and noise. It is the same for repeated requests, because two versions with the same masks
    would reveal something.
    """
    base: Tensor | None = None
    """The received model, if it has yet to be subtracted. It may be shorter, and then counts as 0 beyond its end."""

    @property
    def difference(self) -> Tensor:
        """The trained model minus the received model. With `base`, it is a new vector."""
        if self.base is None:
            return self.update
        difference = self.update.clone()
        difference[: len(self.base)] -= self.base
        return difference

    @property
    def addend(self) -> WeightedVector:
        """The same numbers for an encoding without shared noise."""
        base = None if self.base is None else self.base.numpy()
        loss = math.nan if self.loss is None else self.loss
        return WeightedVector(self.update.numpy(), self.weight, loss, base)


def script_basis(run: str, round: int, lost_sums: int, model: str) -> str:
    """Stands for the hash of the `model` in the session of a script; see sums/masked/pledges.py.

    As among peers, each training of a script enters one sum. So an equal model may come again, in another round or
    run, and after a lost sum the sites train further, where other clients get a shifted model.
    """
    return hashlib.sha256(f"{run} {round} {lost_sums} {model}".encode()).hexdigest()


class _BlurSeeds:
    """Keeps one blur for each update and set of members, until a later round begins."""

    def __init__(self) -> None:
        self._round = 0
        self._seeds: dict[tuple[str, int, str, bytes], bytes] = {}

    def seed(self, owner: str, session: AggregationSession, members: Collection[str], fresh: bytes) -> bytes:
        """The seed of an earlier attempt, or else `fresh`."""
        if session.round > self._round:
            self._round = session.round
            self._seeds.clear()
        return self._seeds.setdefault((owner, session.round, session.model, digest_of(members)), fresh)


@dataclass(frozen=True, slots=True)
class SecAggContext:
    """The parameters of secure aggregation that the server and the clients share."""

    strategy: Strategy
    terms: SessionTerms
    run: str
    """The name of the run; empty without a journal."""
    noise: Source | None = None
    """The source of seeds for rounding and noise; None: the source of the node's keys."""
    server_trains: bool = False
    """Whether the server is a member of the sums."""
    opening: Opening | None = None
    """The numbers of clients, if the course is open."""
    evaluators: tuple[int, ...] = ()
    """The seats of the only sum that this seat adds its metrics to; empty if clients do not evaluate."""
    additive: bool = False
    """Whether updates are split into additive shares."""
    blurs: _BlurSeeds = field(default_factory=_BlurSeeds, repr=False, compare=False)

    @classmethod
    def of(cls, context: SeatContext, strategy: Strategy, server: int = 0) -> SecAggContext:
        """Derive the parameters for the sums of the seat `server`. Raises ConfigError for settings that conflict."""
        settings, learner = context.settings, context.learner
        shares_noise = context.privacy.mode == "ddp"
        spec: SecAggSpec = settings.secagg.with_fixed_bounds() if shares_noise else settings.secagg
        graph = context.topology.union
        seats = (0,) * settings.server_trains + tuple(graph.children(server) if server else graph.neighbors(0))
        clients, trainers = len(seats), len(seats) - settings.rules.unseen_of(len(seats))
        additive, resilience = settings.privacy == ADDITIVE, spec.resilience(settings.privacy)
        few = settings.privacy in (ADDITIVE, THRESHOLD)
        opening = checked_opening(settings, clients, context.least, context.topology.n)
        if opening is not None:  # the terms hold for every size; the threshold follows from the list of each session
            clients = MAX_CLIENTS if few else _MAX_OPEN
        weighed = (spec.most_examples or settings.rules.most_examples) if settings.rules.by_examples else 0
        schema = f"{learner.model.layout.digest if learner.variety is None else 'shared'}/{strategy.up.numel}"
        clip_weight = spec.most_examples if weighed else 1
        bits = spec.bits and max(spec.bits, MIN_BITS)  # for an update in which nothing is narrow
        is_short = not few and has_short_words(bits, clients, is_open=opening is not None)  # shares need more
        based = len(strategy.base(torch.empty(strategy.down.numel, device="meta")))
        bounds = spec.clip, clip_weight, spec.most_loss
        whole = UpdateEncoding(strategy.up.spans, clients, bits, *bounds, is_short, based=based)
        if context.can_grow:  # the words are as large as before, and each session's list decides its threshold
            whole = replace(whole, members=MOST_MEMBERS, first_members=clients)
            clients = MOST_MEMBERS
        encoding: UpdateEncoding | Distributed = whole
        if spec.asks_for_narrow_words and settings.privacy in NARROWING and not shares_noise:
            asked = clients if opening else settings.rules.asked(trainers)
            encoding = _narrowed(whole, strategy, spec.bits, -(-asked // (settings.rules.robust.groups or 1)))
        noise = None
        if shares_noise:
            assert context.account is not None, "a seat with a privacy mode needs an account"
            multiplier = context.account.plan.multiplier
            encoding = distributed(settings, context.privacy, clients, strategy.up.numel, multiplier)
            encoding.ring(clients)  # raises if the sum does not fit
            if isinstance(encoding, DistributedGradients) and (own := context.account.plan.sampling) is not None:
                encoding.check_examples(own.examples, clients)
            noise = source_of(context.privacy.deterministic_noise, learner.seed, "shares of noise", learner.seat)
        terms = SessionTerms(encoding, resilience, clients, weighed, schema, wide=additive and shares_noise)
        run = context.journal.run if context.journal is not None else ""
        return cls(strategy, terms, run, noise, settings.server_trains, opening, _evaluators(context, seats), additive)

    @property
    def way(self) -> UpdateEncoding | Distributed:
        """The encoding of an update as integers. `Distributed` also adds noise."""
        way = self.terms.encoding
        assert isinstance(way, UpdateEncoding | Distributed), "courses have no other encodings"
        return way

    @property
    def work(self) -> int:
        """The entries that encoding an update goes through."""
        return max(self.size, self.strategy.up.numel)

    @property
    def size(self) -> int:
        """The number of entries of a masked update in which each tensor has changed."""
        return self.terms.encoding.size(self.strategy.up.numel)

    @property
    def schema(self) -> Schema:
        """The schema of a masked update."""
        return words_schema(self.terms.ring, self.size)

    def size_for(self, ranges: bytes) -> int:
        """`size` in a sum with these ranges. Raises RemoteProtocolError."""
        return self.terms.encoding.size(self.strategy.up.numel, ranges)

    def seed(self, signer: Signer) -> bytes:
        """A seed of 32 bytes for the rounding and the noise of one update."""
        return (self.noise or signer).draw(SEED_BYTES)

    def encoding(
        self, words: Words, given: SessionInput, session: AggregationSession, ranges: bytes = b"", clipped: float = 0.0
    ) -> Iterator[int | None]:
        """Encode an update as integers into `words`, step by step; see `EncodingPass` and `UpdateEncoding.clipping`."""
        way = self.way
        if isinstance(way, DistributedGradients):
            words[-1] = int(given.weight)
        if isinstance(way, Distributed):
            return way.encoding(words, given.difference, session.rotation, Keyed(given.seed))
        return way.encoding_steps(words, given.addend, ranges, given.seed, clipped)

    async def mean(
        self, total: WordSource, clients: int, session: AggregationSession, ranges: bytes, base: Tensor
    ) -> Mean:
        """Decode the sum of `clients` differences, and add `base`. Raises RemoteProtocolError if it is invalid."""
        way = self.way
        is_slow = (isinstance(total, UnmaskedSum) and total.is_slow) or self.work >= _LONG
        if isinstance(way, Distributed):
            return await on_thread_if(is_slow, _noisy_mean, way, total, clients, session, base)
        return await on_thread_if(is_slow, way.mean, total, clients, ranges, base.numpy())

    def weight(self, num_examples: float, *, is_cut: bool = True) -> float:
        """The weight of an update with `num_examples` examples. `is_cut`: whether `most_examples` limits it."""
        if isinstance(self.terms.encoding, DistributedGradients):
            return num_examples
        most = self.terms.most_examples
        if not most:
            return 1.0
        return min(num_examples, most) if is_cut else num_examples


def _noisy_mean(way: Distributed, total: WordSource, clients: int, session: AggregationSession, base: Tensor) -> Mean:
    mean = way.mean(total[:], clients, session.rotation)
    vector = mean.vector.astype(np.float32)
    vector[: len(base)] += base.numpy()
    return replace(mean, vector=vector)


def _narrowed(whole: UpdateEncoding, strategy: Strategy, bits: int, cohort: int) -> UpdateEncoding:
    """The encoding with narrow words, if an update has a tensor for them. Raises ConfigError for too few bits.

    Only changes of the model get them. Further parts may be counts, and in a sum of states, errors would add up.
    """
    size = strategy.up.sizes[MODEL]
    is_change = strategy.relative or size == strategy.down.sizes[MODEL]
    adds_up_changes = bool(strategy.summed) and strategy.up.sizes.keys().isdisjoint(strategy.summed)
    if adds_up_changes or not is_change:
        cause = "but this algorithm needs a more exact sum than quantization gives"
        require(bits == MIN_BITS, f"course.secagg.bits is {bits}, {cause}; use {MIN_BITS} or more")
        return whole
    sentence = too_few_bits("course.secagg.bits", bits, cohort)
    require(not sentence, sentence)
    narrowed = replace(whole, bits=bits, is_short=False, narrow=size)
    return narrowed if narrowed.tree.has_narrow_leaves else whole


def distributed(settings: Any, spec: PrivacySpec, clients: int, numel: int, multiplier: float) -> Distributed:
    """The noise that the clients of a course share. Even the smallest cohort that reaches the quorum adds enough.

    A course among peers must survive a death, so it counts on one client fewer, if a sum is possible then. Raises
    ConfigError where the sum does not fit.
    """
    rules, secagg = settings.rules, settings.secagg.with_fixed_bounds()
    least = min(rules.enough(clients), rules.asked(clients))
    may_die = 1 / least if CommonSettings(settings).is_elected and least > FEWEST_MASKED else 0.0
    kind = DistributedGradients if spec.per_example else Distributed
    return kind(numel, least, spec.clip, multiplier, secagg.bits, max(secagg.dropouts, may_die), secagg.adversaries)


def _evaluators(context: SeatContext, seats: tuple[int, ...]) -> tuple[int, ...]:
    """The clients that train, or those that never do, whichever this seat belongs to. Raises ConfigError."""
    if context.settings.evaluate not in ("clients", "both"):
        return ()
    unseen = unseen_seats(seats, context.settings.rules, context.seed)
    few = f"course.unseen gives {len(unseen)} sites, but a sum of their metrics needs {FEWEST_MASKED}; raise it"
    require(not 0 < len(unseen) < FEWEST_MASKED, few)
    many = f"course.evaluate asks {len(seats)} sites, but a masked sum has at most {_MAX_CLIENTS}; set it to 'server'"
    require(len(seats) <= _MAX_CLIENTS, many)
    return tuple(seat for seat in seats if (seat in unseen) == (context.seat in unseen))


def checked_opening(settings: Any, clients: int, least: int, nodes: int) -> Opening | None:
    """Raise ConfigError unless sums of these clients have a valid size. `least`: `topology.least`, or 0 if closed."""
    rules, resilience = settings.rules, settings.secagg.resilience(settings.privacy)
    few = settings.privacy in (ADDITIVE, THRESHOLD)
    if not least:
        _check_size(rules, resilience, MAX_CLIENTS if few else _MAX_CLIENTS, "n", clients - rules.unseen_of(clients))
        return None
    first, most = least - 1 + settings.server_trains, MAX_CLIENTS if few else _MAX_OPEN
    check = partial(_check_size, replace(rules, most_asked=most), resilience, most, "least")
    _check_opening(check, first, least, nodes, most)
    return Opening.of(first, check, most)


def _check_opening(check: Callable[[int], None], clients: int, least: int, nodes: int, most: int) -> None:
    """Check the `clients` that `topology.least` gives. The ConfigError names the next value that works, if any."""
    try:
        check(clients)
    except ConfigError as error:
        for more in range(1, most):
            try:
                check(clients + more)
            except ConfigError:
                continue
            also = f" --topology.n {least + more}" if least + more > nodes else ""
            raise ConfigError(
                f"topology.least is {least}, which gives too few sites for a masked sum; "
                f"add --topology.least {least + more}{also}"
            ) from error
        raise


def _check_size(rules: RoundRules, resilience: Resilience, most: int, setting: str, clients: int) -> None:
    """Raise ConfigError unless both the full cohort and the quorum are of a valid size for secure aggregation."""
    groups, asked = rules.robust.groups or 1, rules.asked(clients)
    enough, asked = min(rules.enough(clients), asked) // groups, -(-asked // groups)
    who = "a round" if groups == 1 else "a group"
    require(
        enough >= FEWEST_MASKED,
        f"{who} can finish with {enough} sites; secure aggregation needs at least {FEWEST_MASKED}; raise "
        f"topology.{setting} (it counts the server too), course.fraction or course.quorum, or lower "
        "course.robust.groups; with course.server_trains, the server counts as a site",
    )
    require(
        asked <= most,
        f"{who} asks {asked} sites; secure aggregation allows at most {most}; lower course.fraction",
    )
    for count in (asked, enough):
        plan(count, resilience)
