"""Shared parts of vertical algorithms: the parties hold different columns of the same rows.

The party with the labels leads. It is called the active party and sits in seat 0; the others are passive parties. Each
party has its own file, and rows are matched by `data.group`; or each has its columns of one common table. Matching
tells the parties which rows all of them have, if these are at least `min_rows`. About other rows, the parties learn
only their number: see comparison.py. Each algorithm documents what else is revealed.

Each party checks its own columns: a column in which few rows differ would reveal the labels of these rows. The active
party cannot see the columns of others, nor what a passive party adds up under encryption. It can count the sums that it
decrypts, and flip some of its labels (`label_epsilon`). Only flipping protects against a passive party that breaks the
protocol. An active party that breaks the protocol can choose which columns it finds out.

If a passive party is lost, its part of the model remains, and the active party uses the passive party's last values.
The active party asks the passive party again once it is back.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.crypto.ciphertexts import Sealer
from p2pfl.crypto.intersection import Blinding
from p2pfl.crypto.paillier import Draw, PublicKey, generate
from p2pfl.data.dataset import Dataset
from p2pfl.errors import ConfigError, CourseError, P2pflError, RemoteError, RemoteProtocolError
from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.learn.columns.joint_metrics import joint_metrics
from p2pfl.learn.evaluation.metrics import measure
from p2pfl.learn.specs import ModelSpec
from p2pfl.node.events import CourseEnded, RoundEnded, RoundStarted, UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.replies import Replies
from p2pfl.node.waits.deadlines import meet_within
from p2pfl.rounds.algorithm import Algorithm, RoleState, SeatContext, as_tensor, below, prefixed
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.messages import Finished
from p2pfl.rounds.seeds import seed_of
from p2pfl.sums.masked.member import signer_of
from p2pfl.tables.vertical.cipher_work import CipherWork, KeyWork
from p2pfl.tables.vertical.columns import least_rows, persons_of, screened, telling_labels
from p2pfl.tables.vertical.comparison import (
    CommonRows,
    ComparingParty,
    Integers,
    PassiveParties,
    array_of,
    compare,
    places_in,
    tensor_of,
)
from p2pfl.tables.vertical.labels import flips
from p2pfl.tables.vertical.matching import CategoriesRare, ColumnsRefused, IdsDiffer, RowsMatched
from p2pfl.tables.vertical.relevance import ColumnRelevance
from p2pfl.tables.vertical.row_ids import ids_in, ids_state, row_names, rows_by_id
from p2pfl.tables.vertical.settings import VerticalSettings
from p2pfl.tables.vertical.survey import (
    Flags,
    PartyColumns,
    Survey,
    Surveyed,
    SurveyLabels,
    category_places,
    kept_features,
    passes,
)
from p2pfl.topology.graph import Topology
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["ActiveParty", "EndVertical", "Match", "Noted", "PassiveParty", "row_names", "vertical_algorithm"]

_GUEST = 0
_KEPT = "kept."  # prefix for the state of the algorithm
_PASSED = "passed."  # prefix for the selected columns of each seat
_MAX_BYTES = 60_000_000  # ciphertexts per message; a little less than LinkLimits.max_under_way


class Noted(Message, reveals=Reveals.NOTHING):
    """The passive party has stored what it received."""


class Match(Request[Noted], reveals=Reveals.ROWS):
    """The common rows of the course, as places in the passive party's list. The rows to train on come first.

    `key`: the public key for residuals; `round`: the next round, from 0.
    """

    round: int
    training: int
    places: Tensors
    key: bytes


class SelectColumns(Request[Noted], reveals=Reveals.COLUMN_SUMS):
    """For each of your columns, whether it reaches the limits that need labels; empty if there are none."""

    passed: tuple[bool, ...]


class EndVertical(Request[Finished], tag="Conclude", reveals=Reveals.NOTHING):
    """The last round is over."""

    rounds: int


def _sealer(settings: VerticalSettings, draw: Draw, rows: int) -> Sealer:
    key = generate(settings.key_bits, draw, insecure=settings.insecure_keys)
    return Sealer(key, draw, uses=rows * settings.rounds, short=settings.short_noise)


class _Party:
    """A party's table and its view of the course."""

    def __init__(self, context: SeatContext) -> None:
        self.table = context.learner.training_shard.dataset
        self.rows: Integers = np.zeros(0, np.int64)  # the rows of the course, as places in the table
        self.training = 0  # the number of rows to train on; they come first
        self.used: Flags = np.ones(self.table.x.flatten(1).shape[1], np.bool_)
        """The features that `course.select` keeps. The algorithm treats the others as zeros."""
        self.round = 0  # the next round
        self._settings: VerticalSettings = context.settings
        self._durable = RoundStore(context.journal)

    @property
    def least(self) -> int:
        """`course.min_rows`; with data.person, the number of the course's rows that are surely of so many persons."""
        return least_rows(persons_of(self.table, self.rows), self._settings.min_rows)


class PassiveParty(_Party, ComparingParty, ABC):
    """A party without labels: it answers the active party until the course is over."""

    server = _GUEST  # the seat whose run it follows

    def __init__(self, context: SeatContext) -> None:
        _Party.__init__(self, context)
        ComparingParty.__init__(self, None if self.table.groups is None else row_names(self.table))
        if self.table.groups is None:
            self._order = np.arange(len(self.table.x))
        self._allowed = self.used  # all features but the categories that are rare in the course's rows
        if problem := self._screened(np.arange(len(self.table.x)))[1]:
            raise ConfigError(f"data: seat {context.seat}: {problem}")
        self._matched: Match | None = None
        self.public = PublicKey(1)
        self.work = CipherWork(context.learner.compute, self._settings.key_bits)
        self._over = asyncio.Event()

    async def run(self, node: Node) -> None:
        with node.waiting("the end of the course", kind="end"):
            await self._over.wait()

    async def prepare(self, node: Node) -> None:
        """Do the slow work that `begin` needs; the rows and the used columns are known."""

    @abstractmethod
    def begin(self, round: int) -> None:
        """Prepare for this round; the rows are known. After a restart, the active party may repeat the round before
        ours.
        """

    @abstractmethod
    def state(self) -> RoleState:
        """The state that the passive party needs to resume."""

    async def committed(self, node: Node) -> None:
        """Save the state before any result of it is sent."""
        await self._durable.commit(node, self.round, {**self.state(), **ids_state(self.table, self.rows)}, {})

    def expect(self, peer: Peer, round: int) -> None:
        """Raise RemoteProtocolError unless the active party asks, and asks for the next round."""
        require_seat(peer, _GUEST)
        if round != self.round or not self.training or round > self._settings.rounds:
            raise RemoteProtocolError(f"round {round + 1} was requested, but round {self.round + 1} is next")

    def drawn(self, rows: Tensors) -> Integers:
        """Read which of the training rows a round uses. Raises RemoteProtocolError for invalid rows."""
        found: Integers = array_of(rows, np.int64)
        if not len(found) or found.min() < 0 or found.max() >= self.training:
            raise RemoteProtocolError(f"rows outside the {self.training} training rows were requested")
        return found

    def combines(self, rows: int) -> bool:
        """Whether to check combinations of columns, too, because they can single out some of `rows` rows."""
        return False

    @property
    def has_public_bins(self) -> bool:
        """Whether no row may change the bins of others, so that no category can be left out for being rare."""
        return False

    def _screened(self, rows: Integers) -> tuple[Flags, str | None]:
        """The features that may be used with these training rows, and why they would still reveal labels, or None."""
        x = self.table.x[torch.from_numpy(rows)].flatten(1).numpy().astype(np.float64)
        names = self.table.features or tuple(map(str, range(x.shape[1])))
        drawn = self._settings.rows
        # the share of the rows that each round uses
        share = min(1.0, drawn / len(rows)) if drawn and len(rows) else 1.0
        least, persons = math.ceil(self._settings.min_rows / share), persons_of(self.table, rows)
        categories = [] if self.has_public_bins else category_places(self.table)
        return screened(x, names, categories, least, combined=self.combines(len(rows)), persons=persons)

    @Match.handler
    async def match(self, request: Match, peer: Peer) -> Noted:
        require_seat(peer, _GUEST)
        places = array_of(request.places, np.int64)
        if not 0 < request.training <= len(places) or places.min() < 0 or places.max() >= len(self._order):
            raise RemoteProtocolError(
                f"{len(places)} rows were requested, but this party has {len(self._order)}; if the files differ, set "
                f"data.group"
            )
        if len(np.unique(places)) < len(places):  # copies of one row would count as many for course.min_rows
            raise RemoteProtocolError("a row was requested twice")
        rows = self._order[places]
        allowed, problem = await asyncio.to_thread(self._screened, rows[: request.training])
        if problem:
            peer.node.emit(ColumnsRefused(problem))
            raise CourseError(
                "a column there singles out too few of the common rows; the messages of that node name it"
            )
        if not len(self.rows):
            peer.node.emit(RowsMatched(len(self.table.x), {}, len(rows)))
            if not allowed.all():
                peer.node.emit(CategoriesRare(tuple(self.table.features[at] for at in np.flatnonzero(~allowed))))
        self.rows, self.training, self._matched = rows, 0, request
        self.used = self._allowed = allowed
        self.public = PublicKey(int.from_bytes(request.key, "big"))
        if not self._settings.select:  # otherwise no round is accepted before the selection
            await self.prepare(peer.node)
            self.training = request.training
            self.begin(request.round)
        return Noted()

    @Survey.handler
    async def survey(self, request: Survey, peer: Peer) -> Surveyed:
        require_seat(peer, _GUEST)
        plan, matched = self._settings.survey, self._matched
        if plan is None or matched is None or matched.round or self.round > 1:
            raise RemoteProtocolError("sums of the labels were requested, but this course has none at this point")
        rows, pool = array_of(request.rows, np.int64), len(self.rows) if plan.describes else matched.training
        size = min(self._settings.rows or pool, pool)
        if rows.shape != (size,) or len(np.unique(rows)) < size or rows.min() < 0 or rows.max() >= pool:
            raise RemoteProtocolError(f"sums of the labels must be over {size} different rows of the course")
        plan = replace(plan, least=self.least)
        columns = await asyncio.to_thread(
            PartyColumns, self._shown_table, self.rows[rows], plan, by_bins=request.by_bins
        )
        labels = array_of(request.labels, np.uint8, rows=size)
        answer = await self.work.add(*columns.cost(self.public), columns.answer, self.public, labels)
        await self.surveyed(peer.node, columns)
        return answer

    @property
    def _shown_table(self) -> Dataset:
        """The table in which no row has a rare category."""
        return replace(self.table, x=self.table.x.flatten(1).where(torch.from_numpy(self._allowed), 0))

    async def surveyed(self, node: Node, columns: PartyColumns) -> None:
        """The sums for these columns are about to be sent."""

    @SelectColumns.handler
    async def select(self, request: SelectColumns, peer: Peer) -> Noted:
        require_seat(peer, _GUEST)
        select, matched = self._settings.select, self._matched
        if not select or matched is None:
            raise RemoteProtocolError("columns were selected, but this course has no selection at this point")
        rows = self.rows[: matched.training]
        used, selected = kept_features(self._shown_table, rows, request.passed, select.variance)
        used &= self._allowed
        peer.node.emit(selected)
        if not used.any():
            raise CourseError("course.select keeps none of its columns; lower the limits, or leave this party out")
        self.used, self.training = used, 0
        await self.prepare(peer.node)
        self.training = matched.training
        self.begin(matched.round)
        return Noted()

    @EndVertical.handler
    async def conclude(self, request: EndVertical, peer: Peer) -> Finished:
        require_seat(peer, _GUEST)
        state = {**self.state(), **ids_state(self.table, self.rows)}
        await self._durable.commit(peer.node, request.rounds, state, {}, final=True)
        self._over.set()
        return Finished()


class ActiveParty(_Party, ABC):
    """The party with the labels, which leads."""

    def __init__(self, context: SeatContext) -> None:
        super().__init__(context)
        self.hosts = tuple(range(1, context.topology.n))
        self.present: set[int] = set()  # the passive parties that take part at the moment
        self._passed: dict[int, tuple[bool, ...]] = {}  # by seat; see SelectColumns
        self.sealer: Sealer
        """Encrypts residuals. Its key pair is made in `run`, and passive parties get the public key."""
        self.work: KeyWork
        self._compute = context.learner.compute
        self._seed = context.learner.seed
        self._stop = self._settings.rounds if context.stop is None else min(context.stop, self._settings.rounds)
        self._own_metrics = context.learner.metrics.own
        self._peers: dict[int, Peer] = {}
        # which labels are flipped, by their places in the table
        self._flipped: npt.NDArray[np.bool_] = np.zeros(len(self.table.x), bool)
        self._failures: dict[int, str] = {}  # by seat: why a passive party did not answer the last request

    def ended_early(self) -> str:
        """Why no further round is needed; empty if one is."""
        return ""

    async def run(self, node: Node) -> None:
        settings, draw = self._settings, signer_of(node).draw
        rows = min(settings.rows or len(self.table.x), len(self.table.train_indices)) * settings.encrypts
        self.sealer = await asyncio.to_thread(_sealer, settings, draw, rows)
        self.work = KeyWork(self._compute, self.sealer)
        self.work.stock = min(rows, _MAX_BYTES // self.sealer.public.nbytes) if self.round < self._stop else 0
        if settings.label_epsilon:
            self._flipped = flips(signer_of(node), settings.label_epsilon, row_names(self.table))
        await self._match(node, await self._gathered(node))
        if not self.round and (missing := sorted(set(self.hosts) - self.present)):
            raise self._incomplete(missing)
        if settings.select:
            trained, passed = self.rows[: self.training], self._passed.get(_GUEST, ())
            self.used, selected = kept_features(self.table, trained, passed, settings.select.variance)
            node.emit(selected)
        self.begin()
        while self.round < self._stop and not self.ended_early():
            await self._readmit(node)
            node.emit(RoundStarted(self.round + 1, len(self.present) + 1))
            self.work.stock = len(self.draw(self.round)) if rows and self.round + 1 < self._stop else 0
            metrics = await self.run_round(node, self.round)
            self.round += 1
            last = self.round == settings.rounds or bool(self.ended_early())
            await self._durable.commit(node, self.round, self.state(), metrics, final=last)
            node.emit(RoundEnded(self.round, len(self.present) + 1, metrics))
        await self.ask(node, dict.fromkeys(self._near(node), EndVertical(self.round)))
        if self.round == settings.rounds or self.ended_early():
            node.emit(CourseEnded(self.round, self.ended_early() or f"all {self.round} rounds are done"))

    def begin(self) -> None:
        """Prepare for the first round; the rows are known."""

    @abstractmethod
    async def run_round(self, node: Node, round: int) -> dict[str, float]:
        """Run a round. Returns its metrics."""

    async def admitted(self, node: Node, seats: Sequence[int]) -> None:
        """Passive parties that now know the rows. They may already have a model."""

    def kept(self) -> RoleState:
        """The state that the algorithm needs to resume."""
        return {}

    def found(self, kept: RoleState) -> None:
        """Restore the algorithm's state."""

    def state(self) -> RoleState:
        """The state contains the rows, because a passive party that had a part in choosing them may be gone after a
        restart.
        """
        rows: RoleState = {"rows": torch.from_numpy(self.rows), "training": self.training}
        rows = {**rows, **ids_state(self.table, self.rows)}
        passed: RoleState = {str(seat): torch.tensor(each, dtype=torch.uint8) for seat, each in self._passed.items()}
        return {"round": self.round, **rows, **prefixed(_PASSED, passed), **prefixed(_KEPT, self.kept())}

    def resume(self, state: RoleState) -> None:
        self.round, self.training = int(state["round"]), int(state["training"])
        names = ids_in(state)
        self.rows = rows_by_id(self.table, names) if names else as_tensor(state["rows"]).numpy()
        passed = below(_PASSED, state)
        self._passed = {int(seat): tuple(as_tensor(passed[seat]).bool().tolist()) for seat in passed}
        self.found(below(_KEPT, state))

    async def ask[ReplyT: Message](self, node: Node, requests: Mapping[int, Request[ReplyT]]) -> dict[int, ReplyT]:
        """Ask passive parties, by seat, and return their answers, ordered by seat.

        Passive parties that do not answer no longer take part.
        """
        asked = {self._peers[seat]: request for seat, request in sorted(requests.items())}
        found: dict[int, ReplyT] = {}
        with self.work.waiting(node):
            async with Replies(node, asked, self._settings.rejoin_seconds) as replies:
                async for peer, reply in replies:
                    found[require_seat(peer, *self.hosts)] = reply
        for peer, failure in replies.failed.items():
            node.emit(UpdateMissing.because(self.round + 1, peer.label, failure))
            self._failures[require_seat(peer, *self.hosts)] = _said(failure)
        self.present -= requests.keys() - found.keys()
        return dict(sorted(found.items()))

    @property
    def y(self) -> Floats:
        """The class or the number of each row of the course. Never send anything derived from it; see `targets`."""
        found: Floats = self.table.y.numpy()[self.rows].astype(np.float64)
        return found

    @property
    def targets(self) -> Floats:
        """The targets for training: the classes, some of them flipped if `label_epsilon` is set."""
        return np.where(self._flipped[self.rows], 1 - self.y, self.y)

    def check_labels(self, rows: Integers, share: float = 1.0) -> None:
        """Raise CourseError if a sum of a column times the labels of this share of these rows would show a row."""
        least, persons = math.ceil(self._settings.min_rows / share), persons_of(self.table, self.rows[rows])
        if problem := telling_labels(self.targets[rows], least, persons):
            raise CourseError(problem)

    def draw(self, round: int) -> Integers:
        """Draw the training rows for a round."""
        return self._sample(self.training, "rows", round)

    def _sample(self, pool: int, *purpose: object) -> Integers:
        """Draw `course.rows` of the first `pool` rows."""
        many = self._settings.rows
        if not 0 < many < pool:
            return np.arange(pool)
        rng = np.random.default_rng(seed_of(self._seed, *purpose))
        return np.sort(rng.choice(pool, many, replace=False))

    @property
    def has_tests(self) -> bool:
        """Whether the test rows are of enough persons for metrics."""
        return len(np.unique(persons_of(self.table, self.rows[self.training :]))) >= self._settings.min_rows

    def metrics(self, z: Floats) -> dict[str, float]:
        """Metrics for the scores `z` of all rows: the loss on the training rows, and all metrics on the test rows.

        Those on the test rows are left out unless `has_tests`.
        """
        cut, y = self.training, self.y
        classes, held_out = len(self.table.classes), torch.from_numpy(y[cut:])
        own = measure(self._own_metrics, torch.from_numpy(z[cut:]), held_out.long() if classes else held_out)
        usual = partial(joint_metrics, classes=classes, absolute=self._settings.absolute)
        tested = {**usual(z[cut:], y[cut:]), **own} if self.has_tests else {}
        return {"train_loss": usual(z[:cut], y[:cut])["loss"], **tested}

    async def _gathered(self, node: Node) -> Sequence[int]:
        """All passive parties. After a restart, only those that return in time, because others may have finished."""
        if self.round:
            await meet_within(node, self.hosts, self._settings.rejoin_seconds)
        return [seat for seat in self.hosts if not self.round or node.at(seat) is not None]

    def _near(self, node: Node) -> list[int]:
        """Passive parties that are linked or were lost a short time ago. They may be waiting for the end."""
        since = asyncio.get_running_loop().time() - self._settings.rejoin_seconds
        lost = {seat for seat, peer in self._peers.items() if peer.lost_at is not None and peer.lost_at > since}
        return [seat for seat in self._peers if seat in lost or node.at(seat) is not None]

    async def _readmit(self, node: Node) -> None:
        """Let lost passive parties that are back take part again."""
        if back := [seat for seat in self.hosts if seat not in self.present and node.at(seat) is not None]:
            await self._match(node, back)

    async def _match(self, node: Node, seats: Sequence[int]) -> None:
        """Agree with passive parties on the rows.

        The first time, this needs all passive parties, because they decide which rows are common.
        """
        with self.work.waiting(node):
            self._peers |= {require_seat(peer, *self.hosts): peer for peer in await node.meet(seats)}
        self.present |= set(seats)
        places = await self._places(node, seats, self.rows if len(self.rows) else await self._common(node))
        if not len(self.rows):
            if missing := set(seats).difference(places):
                raise CourseError(f"the rows of seats {sorted(missing)} could not be matched; start the course again")
            self._choose_rows(places)
        key = self.sealer.public.n.to_bytes(self._settings.key_bits // 8 + 1, "big")
        asked = {
            seat: Match(self.round, self.training, tensor_of(found[self.rows]), key) for seat, found in places.items()
        }
        matched, select = list(await self.ask(node, asked)), self._settings.select
        if select and self._settings.survey and not self._passed:
            found = await self.survey(node)
            self._passed = {seat: tuple(passes(select, each) for each in own) for seat, own in found.items()}
        if select:
            matched = list(await self.ask(node, {seat: SelectColumns(self._passed.get(seat, ())) for seat in matched}))
        await self.admitted(node, matched)

    async def survey(self, node: Node) -> dict[int, list[ColumnRelevance]]:
        """Measure the columns of all parties, by seat; see survey.py. Raises CourseError if a party does not answer."""
        plan, binary = self._settings.survey, len(self.table.classes) == 2
        assert plan is not None, "the settings ask for it"
        rows = self._sample(len(self.rows) if plan.describes else self.training, "survey")
        self._check_size(len(rows))
        self.check_labels(rows)
        plan = replace(plan, least=self.least)
        labels = SurveyLabels(self.targets[rows], binary=binary, least=plan.least * plan.describes)
        sealed = await self.work.seal(len(rows), labels.seal, self.sealer)
        self.work.stock *= not plan.describes  # no round follows
        answers = await self.ask(node, dict.fromkeys(self.present, Survey(tensor_of(rows), tensor_of(sealed), binary)))
        if missing := sorted(set(self.hosts).difference(answers)):
            raise self._incomplete(missing)
        own = await asyncio.to_thread(PartyColumns, self.table, self.rows[rows], plan, by_bins=binary)
        found = {_GUEST: labels.relevance(_GUEST, own.layout, own.plain_sums(labels.numbers), own.bin_names)}
        for seat, answer in answers.items():
            sums = await self.work.open(len(array_of(answer.sums, np.uint8)), labels.open, self.sealer, answer)
            found[seat] = labels.relevance(seat, answer.columns, sums)
        return found

    def _incomplete(self, missing: Sequence[int]) -> CourseError:
        reasons = "; ".join(f"seat {seat}: {self._failures.get(seat, 'it was lost')}" for seat in missing)
        return CourseError(f"the first round cannot start without all parties: {reasons}")

    def _choose_rows(self, places: Mapping[int, Integers]) -> None:
        common = np.all([found >= 0 for found in places.values()], axis=0)
        train, test = (
            part[common[part]] for part in (self.table.train_indices.numpy(), self.table.test_indices.numpy())
        )
        if len(train) < 2 or len(np.unique(persons_of(self.table, train))) < self._settings.min_rows or not len(test):
            raise CourseError(
                f"the parties have {common.sum()} rows in common, too few for training and testing; check data.group"
            )
        if self.table.groups is not None:  # the others see the order, and a file may be sorted by its labels
            names = np.array(row_names(self.table))
            train, test = (part[names[part].argsort()] for part in (train, test))
        self.rows, self.training = np.concatenate([train, test]), len(train)
        if self._settings.encrypts:
            self._check_size(len(self.draw(0)))

    def _check_size(self, seen: int) -> None:
        """Raise CourseError unless one message can hold a ciphertext for each of so many rows."""
        most = _MAX_BYTES // self.sealer.public.nbytes
        if seen > most:
            raise CourseError(
                f"a round with {seen} rows does not fit into one message; set course.rows to {most} or fewer"
            )

    async def _common(self, node: Node) -> Integers:
        """The rows that all parties have. Reports their number, and whether more match if ids are written alike."""
        names = row_names(self.table)
        least = max(1, least_rows(persons_of(self.table, np.arange(len(names))), self._settings.min_rows))
        found = CommonRows(len(names), np.arange(len(names)), dict.fromkeys(self.hosts, len(names)))
        parties = PassiveParties(node, self._peers, self._settings.rejoin_seconds)
        with self.work.waiting(node):
            if self.table.groups is not None and len(names) >= least:
                found = await parties.common(names, least)
            node.emit(RowsMatched(len(names), {at: (size, found.many) for at, size in found.sizes.items()}, found.many))
            doubtful = found.many < min(len(names), *found.sizes.values())
            if doubtful and (more := (await parties.common(names, math.inf, plainly=True)).many - found.many) > 0:
                node.emit(IdsDiffer(more))
        if found.many < least:
            few = f"the parties have {found.many} rows in common, but course.min_rows needs {least}"
            raise CourseError(f"{few}; check data.group")
        return found.rows

    async def _places(self, node: Node, seats: Sequence[int], rows: Integers) -> dict[int, Integers]:
        """By seat, the place of each of our rows in the list of that party; -1 except for `rows`."""
        if self.table.groups is None:
            return {seat: np.arange(len(self.table.x)) for seat in seats}
        blinding, names, places = Blinding(signer_of(node).draw), row_names(self.table), {}
        asked = await compare(blinding, [names[row] for row in rows], node=node)
        for seat, answer in (await self.ask(node, dict.fromkeys(seats, asked))).items():
            places[seat] = np.full(len(names), -1)
            places[seat][rows], _ = await places_in(answer, blinding, len(rows), node)
        return places


def _said(failure: P2pflError) -> str:
    """The reason that a passive party gave for refusing, or why it did not answer."""
    return failure.reason.removeprefix("CourseError: ") if isinstance(failure, RemoteError) else str(failure)


def _needs_star(topology: Topology) -> str | None:
    """Why the topology does not let the active party ask all passive parties, or None."""
    hub = topology.n > 1 and topology.neighbors(_GUEST) == tuple(range(1, topology.n))
    return None if hub else "seat 0, which has the labels, must be linked to every other seat, as in a star"


def vertical_algorithm(
    name: str,
    settings: type[VerticalSettings],
    active: type[ActiveParty],
    passive: type[PassiveParty],
    part: Callable[[Any], ModelSpec] | None,
) -> Algorithm:
    """Declare an algorithm in which seat 0 runs `active`, and all others `passive`.

    `part`: a party's model; None if the parties end with statistics.
    """

    def roles_of(context: SeatContext) -> tuple[object, ...]:
        return (passive(context) if context.seat else active(context),)

    return Algorithm(
        name, settings, (active, passive), roles_of, lambda star: range(star.n), "star", _needs_star,
        party_model=part or (lambda _: ModelSpec()), describes=part is None,
    )  # fmt: skip
