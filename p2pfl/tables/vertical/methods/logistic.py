"""Vertical logistic or linear regression over columns of several parties, one of which has the labels.

S. Hardy et al.: "Private federated learning on vertically partitioned data via entity resolution and additively
homomorphic encryption", 2017, https://arxiv.org/abs/1711.10677. There, a third party has the key. Here, the active
party has it, as in S. Yang, B. Ren, X. Zhou, L. Liu: "Parallel Distributed Logistic Regression for Vertical Federated
Learning without Third-Party Coordinator", 2019, https://arxiv.org/abs/1911.09824.

In a round, passive parties send their scores to the active party: for each row, the sum of their columns times their
coefficients. The active party adds them up and computes the exact residuals, not those of a Taylor series. It encrypts
them with its key. Each passive party computes the sums of the residuals times its columns, under encryption, and adds a
random mask. The active party decrypts the result, and the passive party removes the mask and gets its gradient. The
result is the model of the joined columns, up to the rounding of fixed-point numbers.

A label of numbers gives a ridge regression. Its residuals are divided by a power of two that is above all of them, so
that they fit the fixed-point numbers. Passive parties are told this unit.

If all parties follow the protocol, they learn the following (see also parties.py):
- The active party learns the scores of each passive party. If a passive party changed its coefficients freely, scores
  from as many rounds as it has columns would reveal the columns up to a linear map. Somebody who knows some rows of a
  column could then compute all others. So a passive party reveals only one direction for every `columns_per_score`
  columns, and later moves only along these. For example, an active party knows 60 of 600 values of a column with two
  values. With 4, it guesses 72% of the others correctly, compared with 65% without any scores. With free coefficients,
  it finds all of them. Columns with few values, and those of a party with too few columns for a score, could be read
  from one score, so they get noise: see column_noise.py. A score still comes close to a column that outweighs the rest.
- A passive party learns its gradients: sums over all rows of its columns times the residuals. They show how its columns
  are related to the labels. In the first round, residuals are 1/2 or -1/2, and a sum of 24-bit numbers over n rows
  reveals about 24 + log2(n)/2 bits of the labels. If a column has fewer rows than that, only one set of labels fits all
  sums, and it can be found: two columns reveal 40 labels in a second. So the active party requires `rows_per_column`
  rows. With 30, several sets fit, up to some thousands of rows; with more rows, nobody can try them all. The best
  linear guess at a label is then right in 57 of 100 cases, instead of 84 with 2 rows per column. A passive party learns
  no scores, residuals or columns of others.
- Passive parties learn nothing about each other.

Deviation: the steps need no learning rate. With `course.rows`, each step
uses a sample of the rows.
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.crypto.ciphertexts import from_bytes, pack, room, to_bytes, unpack, weighted_products, weighted_sum
from p2pfl.crypto.paillier import Draw, PublicKey
from p2pfl.errors import CourseError, RemoteProtocolError
from p2pfl.formats.studies import with_shown_directions
from p2pfl.learn.columns.block_logistic import LOGISTIC, SQUARED, Block, Coefficients, Floats, momentum, sigmoid
from p2pfl.learn.specs import ModelSpec
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.algorithm import RoleState, SeatContext, as_tensor
from p2pfl.sums.masked.member import signer_of
from p2pfl.tables.vertical.column_noise import noise_sizes, noisy_columns
from p2pfl.tables.vertical.columns import rows_apart
from p2pfl.tables.vertical.comparison import Integers, array_of, rows_of, tensor_of
from p2pfl.tables.vertical.parties import ActiveParty, PassiveParty, row_names, vertical_algorithm
from p2pfl.tables.vertical.settings import VerticalSettings
from p2pfl.tables.vertical.survey import Flags
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["VERTICAL_LOGISTIC", "LogisticActiveParty", "LogisticPassiveParty", "LogisticSettings"]

_FRACTION_BITS = 24  # precision of a residual, and of a column's values relative to the largest one
_SPARE_BYTES = 16  # extra random bytes, so that the remainder is uniform to 2^-128
_ROWS_PER_RARE = 10  # rare labels are easier to solve for, so no more rows count for each of them
_SAME_DIRECTION = 1e-9  # a direction counts as already revealed if less than this share of it is new


@dataclass(frozen=True, slots=True)
class LogisticSettings(VerticalSettings):
    """The settings of vertical-logistic, in the table [course] of a course file."""

    name: str = "vertical-logistic"
    l2: float = bounded(1.0, least=0)
    """The strength with which all coefficients except the intercept are pulled towards zero. In scikit-learn, this is
    1 / C for classes, and alpha of `Ridge` for numbers."""
    rows_per_column: int = bounded(30, least=0)
    """The number of training rows that are required for each column of a passive party. With fewer rows, the passive
    party could compute labels from its sums. 0: no limit. If passive parties share their sums with each other, their
    columns count together: then use a multiple. At most ten rows count for each one of the rarer class.
    """
    columns_per_score: int = bounded(4, least=0)
    """A passive party reveals one combination of its columns to seat 0 for every so many columns. If it has fewer, or
    columns with few values, it adds noise to them. 0: no noise, and a new combination in each round, from which seat 0
    can compute the columns.
    """

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        if self.columns_per_score > 1:
            scores = f"one number for every {self.columns_per_score} columns of a passive party, and at least one"
            solved = "a party adds noise to its columns if it has fewer, and to those with few values"
        else:
            scores = f"a number from each passive party in each of {self.rounds} rounds"
            solved = "it can solve for the columns of a party that has no more than that, or only few values"
        return "\n".join(
            (
                f"seat 0 learns, for each row, {scores}; {solved}",
                "a passive party learns how each of its columns is related to the labels, from sums over all rows",
                self.exposed_labels,
            )
        )


class Scores(Message, reveals=Reveals.ROW_VALUES):
    """For each row of the course, the sender's columns times its coefficients."""

    scores: Tensors


class GiveScores(Request[Scores], reveals=Reveals.NOTHING):
    """Asks for the current scores of a passive party."""

    round: int


class Weighed(Message, reveals=Reveals.COLUMN_SUMS):
    """The packed sums for all columns, encrypted with the active party's key and masked by the passive party."""

    columns: int
    sums: Tensors


class Weigh(Request[Weighed], reveals=Reveals.RESIDUALS):
    """Compute the sums of these encrypted residuals times each column.

    `rows`: the training rows that they belong to.
    """

    round: int
    rows: Tensors
    residuals: Tensors


class Step(Request[Scores], reveals=Reveals.COLUMN_SUMS):
    """The decrypted sums. The passive party makes its step, and moves ahead by `momentum`.

    `unit`: for a label of numbers, the divisor of the residuals; 0 for classes.
    """

    round: int
    sums: Tensors
    momentum: float
    unit: float = 0.0


class _Part:
    """A party's part of the model, for the rows of the course."""

    def __init__(self, columns: int, *, intercept: bool = False) -> None:
        self.at = Coefficients.zeros(columns + intercept)
        self.x: Floats = np.zeros((0, columns + intercept))
        self._intercept = intercept
        self._training, self._l2, self._parties = 0, 0.0, 1
        self._used: Floats = np.ones(columns + intercept)
        self._blocks: dict[float, Block] = {}  # by the curvature of the loss

    def begin(self, x: Tensor, used: Flags, training: int, parties: int, l2: float) -> None:
        """Prepare for training, once the rows are known. Training rows come first. `used`: the selected columns."""
        values = np.where(used, x.flatten(1).numpy().astype(np.float64), 0.0)
        self.x = np.c_[values, np.ones(len(values))] if self._intercept else values
        self._used[: len(used)] = used
        self._training, self._l2, self._parties, self._blocks = training, l2, parties, {}

    @property
    def trained(self) -> Floats:
        """The training rows."""
        return self.x[: self._training]

    @property
    def scores(self) -> Floats:
        found: Floats = self.x @ self.at.ahead
        return found

    def step(self, gradient: Floats, momentum: float, curvature: float) -> None:
        if curvature not in self._blocks:
            self._blocks[curvature] = Block.of(
                self.trained, self._l2, self._parties, intercept=self._intercept, curvature=curvature
            )
        stepped = self._blocks[curvature].step(self.at, gradient, momentum)
        self.at = Coefficients(*(each * self._used for each in stepped))

    def step_within(self, directions: Floats, gradient: Floats, momentum: float, curvature: float) -> None:
        """Make a step that is a combination of these orthonormal directions, of shape (columns, directions)."""
        block = Block.of(self.trained @ directions, self._l2, self._parties, curvature=curvature)
        inside = Coefficients(*(directions.T @ each for each in self.at))
        stepped = block.step(inside, directions.T @ gradient, momentum)
        self.at = Coefficients(*(directions @ each for each in stepped))

    @property
    def params(self) -> Tensor:
        """The coefficients in the form of a linear layer. The bias is zero if there is no intercept."""
        found = torch.from_numpy(self.at.ahead).float()
        return found if self._intercept else torch.cat([found, torch.zeros(1)])


def _kept(at: Coefficients, prefix: str = "") -> RoleState:
    return {f"{prefix}settled": torch.from_numpy(at.settled), f"{prefix}ahead": torch.from_numpy(at.ahead)}


def _found(state: RoleState, prefix: str = "") -> Coefficients:
    return Coefficients(*(as_tensor(state[f"{prefix}{name}"]).numpy() for name in ("settled", "ahead")))


class LogisticPassiveParty(PassiveParty):
    """A party without labels: computes its gradient under encryption."""

    def __init__(self, context: SeatContext) -> None:
        self._rows_per_column: int = context.settings.rows_per_column  # needed by the constructor below
        super().__init__(context)
        self._l2, self._parties = context.settings.l2, context.topology.n
        columns, self._per_score = self.table.x.flatten(1).shape[1], context.settings.columns_per_score
        self._part = _Part(columns)
        # orthonormal directions of the coefficients that scores have revealed
        self._shown: Floats = np.zeros((columns, 0))
        self._noisy: Tensor | None = None  # the copy of our columns that scores are made of, if they need noise
        self._before = self._part.at  # our coefficients before the last step
        self._scale: Floats = np.zeros(0)  # the largest value of each column
        self._factors: Integers = np.zeros((0, 0), np.int64)  # (used columns, training rows), relative to the largest
        self._seen = 0  # the number of rows in the last sums
        self._masks: list[int] = []  # the masks of the last sums

    @property
    def params(self) -> Tensor:
        """The coefficients of this party, in the form of a linear layer."""
        return self._part.params

    def combines(self, rows: int) -> bool:
        """Whether there are enough rows. If not, the active party refuses anyway, and says how many rows it needs."""
        return rows >= self._rows_per_column * self.table.x.flatten(1).shape[1]

    async def prepare(self, node: Node) -> None:
        if sizes := await asyncio.to_thread(noise_sizes, self.table, self._per_score):
            x, names = self.table.x.flatten(1).double().numpy()[self.rows], row_names(self.table)
            given = x, [names[row] for row in self.rows], sizes, self.used, self._per_score, signer_of(node)
            self._noisy = torch.from_numpy(await asyncio.to_thread(noisy_columns, *given))

    def begin(self, round: int) -> None:
        if round < self.round:
            self._part.at = self._before
        self.round = round
        x = self.table.x[torch.from_numpy(self.rows)] if self._noisy is None else self._noisy
        self._part.begin(x, self.used, self.training, self._parties, self._l2)
        largest = np.abs(self._part.trained).max(0)
        self._scale = np.where(largest > 0, largest, 1.0)
        self._factors = np.rint(self._part.trained / self._scale * 2**_FRACTION_BITS).astype(np.int64).T[self.used]

    def state(self) -> RoleState:
        shown = torch.from_numpy(self._shown)
        return {"round": self.round, "shown": shown, **_kept(self._part.at), **_kept(self._before, "before.")}

    def resume(self, state: RoleState) -> None:
        self.round, self._part.at, self._before = int(state["round"]), _found(state), _found(state, "before.")
        self._shown = as_tensor(with_shown_directions(state)["shown"]).numpy()

    @GiveScores.handler
    async def score(self, request: GiveScores, peer: Peer) -> Scores:
        self.expect(peer, request.round)
        return Scores(tensor_of(self._part.scores))

    @Weigh.handler
    async def weigh(self, request: Weigh, peer: Peer) -> Weighed:
        self.expect(peer, request.round)
        rows, draw = self.drawn(request.rows), signer_of(peer.node).draw
        residuals, self._seen = array_of(request.residuals, np.uint8, rows=len(rows)), len(rows)
        columns = len(self._factors)
        sent = -(-columns // room(self.public, _width(len(rows))))
        products = columns * weighted_products(len(rows), _FRACTION_BITS)
        sums, self._masks = await self.work.add(products, sent, self._weigh, rows, residuals, draw)
        return Weighed(len(self._factors), tensor_of(rows_of(sums, len(self._masks))))

    def _weigh(self, rows: Integers, residuals: npt.NDArray[np.uint8], draw: Draw) -> tuple[bytes, list[int]]:
        public = self.public
        sealed = from_bytes(public, residuals.tobytes())
        factors = self._factors[:, rows].tolist()
        sums = pack(public, [weighted_sum(public, sealed, column) for column in factors], _width(len(rows)))
        masks = [_mask(public, draw) for _ in sums]
        masked = (public.add(each, public.encrypt(mask, draw)) for each, mask in zip(sums, masks, strict=True))
        return to_bytes(public, masked), masks

    @Step.handler
    async def step(self, request: Step, peer: Peer) -> Scores:
        """Make a step. If the active party did not get our answer, it asks again and gets the same answer."""
        require_seat(peer, self.server)
        if request.round != self.round - 1 or not self.training:
            self.expect(peer, request.round)
            numbers = array_of(request.sums, np.uint8, rows=len(self._masks))
            gradient = self._unmasked([int.from_bytes(row.tobytes(), "big") for row in numbers])
            if not 0 <= request.unit < math.inf:
                raise RemoteProtocolError(f"the unit of the residuals is {request.unit}")
            self._before, curvature = self._part.at, SQUARED if request.unit else LOGISTIC
            self._step(gradient * (request.unit or 1.0) * (self.training / self._seen), request.momentum, curvature)
            self.round += 1
            await self.committed(peer.node)
        return Scores(tensor_of(self._part.scores))

    def _step(self, gradient: Floats, momentum: float, curvature: float = LOGISTIC) -> None:
        """Step freely until the limit of revealed directions is reached.

        After that, move only along these directions.
        """
        columns = int(self.used.sum())
        most = max(1, columns // self._per_score) if self._per_score else columns
        if self._shown.shape[1] < most or self._per_score <= 1 or len(self._shown) == 1:
            self._part.step(gradient, momentum, curvature)
            self._show(self._part.at.ahead)
        else:
            self._part.step_within(self._shown, gradient, momentum, curvature)

    def _show(self, coefficients: Floats) -> None:
        """Record that scores with these coefficients are about to be revealed."""
        new = coefficients
        for _ in range(2):  # twice, to remove rounding errors
            new = new - self._shown @ (self._shown.T @ new)
        length = float(np.linalg.norm(new))
        if length > _SAME_DIRECTION * float(np.linalg.norm(coefficients)):
            self._shown = np.c_[self._shown, new / length]

    def _unmasked(self, numbers: Sequence[int]) -> Floats:
        n = self.public.n
        plain = ((number - mask + n // 2) % n - n // 2 for number, mask in zip(numbers, self._masks, strict=True))
        sums = unpack(self.public, plain, _width(self._seen), len(self._factors))
        gradient = np.zeros(len(self._scale))
        gradient[self.used] = np.ldexp(np.array(sums, np.float64), -2 * _FRACTION_BITS)
        return gradient * self._scale


class LogisticActiveParty(ActiveParty):
    """The party with the labels: computes the residuals."""

    def __init__(self, context: SeatContext) -> None:
        super().__init__(context)
        self._l2, self._parties, self._rounds = context.settings.l2, context.topology.n, context.settings.rounds
        self._rows_per_column: int = context.settings.rows_per_column
        self._part = _Part(self.table.x.flatten(1).shape[1], intercept=True)
        self._scores: dict[int, Floats] = {}  # the last scores of each passive party

    @property
    def params(self) -> Tensor:
        """The coefficients of the active party, in the form of a linear layer."""
        return self._part.params

    def begin(self) -> None:
        if not self.round:
            self.check_labels(np.arange(self.training), len(self.draw(0)) / self.training)
        self._part.begin(self.table.x[torch.from_numpy(self.rows)], self.used, self.training, self._parties, self._l2)
        if not self.round and not self.table.classes:  # the intercept starts at the mean
            start = np.append(np.zeros(len(self.used)), self.targets[: self.training].mean())
            self._part.at = Coefficients(start, start)

    def kept(self) -> RoleState:
        scores = np.stack([self._scores[seat] for seat in self.hosts])
        return {**_kept(self._part.at), "scores": torch.from_numpy(scores)}

    def found(self, kept: RoleState) -> None:
        self._part.at = _found(kept)
        self._scores = dict(zip(self.hosts, as_tensor(kept["scores"]).numpy(), strict=True))

    async def admitted(self, node: Node, seats: Sequence[int]) -> None:
        self._take(await self.ask(node, dict.fromkeys(seats, GiveScores(self.round))))

    def _take(self, answers: Mapping[int, Scores]) -> None:
        self._scores |= {seat: array_of(each.scores, np.float64, rows=len(self.rows)) for seat, each in answers.items()}

    async def run_round(self, node: Node, round: int) -> dict[str, float]:
        rows = self.draw(round)
        scores, linear = self._total()[rows], not self.table.classes
        residuals = (scores if linear else sigmoid(scores)) - self.targets[rows]
        unit = math.ldexp(1.0, math.frexp(np.abs(residuals).max())[1]) if linear else 0.0
        sealed = await self.work.seal(len(rows), self._seal, residuals / (unit or 1.0))
        weighed = await self.ask(node, dict.fromkeys(self.present, Weigh(round, tensor_of(rows), tensor_of(sealed))))
        for seat, answer in weighed.items():
            self._refuse_to_tell(seat, answer, len(rows))
        count = sum(len(array_of(answer.sums, np.uint8)) for answer in weighed.values())
        opened = await self.work.open(count, self._open, weighed)
        ahead = momentum(round, self._rounds) if len(rows) == self.training else 0.0
        gradient = self._part.trained[rows].T @ residuals * (self.training / len(rows))
        self._part.step(gradient, ahead, SQUARED if linear else LOGISTIC)
        steps = {seat: Step(round, tensor_of(sums), ahead, unit) for seat, sums in opened.items()}
        self._take(await self.ask(node, steps))
        return self.metrics(self._total())

    def _refuse_to_tell(self, seat: int, answer: Weighed, rows: int) -> None:
        """Raise CourseError if a passive party would get enough sums to compute labels from them.

        The active party counts the sums itself, because it cannot see what a passive party has added up.
        """
        columns, public = answer.columns, self.sealer.public
        sums = -(-columns // room(public, _width(rows)))
        array_of(answer.sums, np.uint8, rows=sums)
        # samples of the rows differ in each round
        together = columns if rows == self.training else columns * self._rounds
        if max(columns / rows, together / self.training) * self._rows_per_column > 1:
            sentence = f"seat {seat} has {columns} columns, and could solve for the labels of {self.training} rows"
            sampled = f" from {self._rounds} samples of {rows}" if rows < self.training else ""
            needed = max(columns * self._rows_per_column, 1)
            limit = f"course.rows_per_column asks for {self._rows_per_column} rows for each column"
            fix = f"give it at most {self.training * columns // (together * self._rows_per_column)} columns"
            raise CourseError(f"{sentence}{sampled}; {limit}, so {fix}, or use {needed} rows or more")
        rare = rows_apart(self.targets[: self.training], np.arange(self.training))
        if 0 < rare * _ROWS_PER_RARE < columns * self._rows_per_column:
            most = rare * _ROWS_PER_RARE // self._rows_per_column
            sentence = f"seat {seat} has {columns} columns, and could find the {rare} rows with a rare label"
            raise CourseError(f"{sentence}; give it at most {most} columns, or lower course.rows_per_column")

    def _total(self) -> Floats:
        return sum((self._scores[seat] for seat in sorted(self._scores)), self._part.scores)

    def _seal(self, residuals: Floats) -> npt.NDArray[np.uint8]:
        numbers = np.rint(residuals * 2**_FRACTION_BITS).astype(np.int64).tolist()
        return rows_of(to_bytes(self.sealer.public, map(self.sealer.encrypt, numbers)), len(numbers))

    def _open(self, weighed: Mapping[int, Weighed]) -> dict[int, npt.NDArray[np.uint8]]:
        """Decrypt the sums of the passive parties. The masks make them meaningless to the active party."""
        public, opened = self.sealer.public, dict[int, npt.NDArray[np.uint8]]()
        size = (public.n.bit_length() + 7) // 8
        for seat, answer in weighed.items():
            sealed = from_bytes(public, array_of(answer.sums, np.uint8).tobytes())
            numbers = (self.sealer.decrypt(each) % public.n for each in sealed)
            opened[seat] = rows_of(b"".join(number.to_bytes(size, "big") for number in numbers), len(sealed))
        return opened


def _width(rows: int) -> int:
    """The number of bits for a sum over `rows` rows, including the sign."""
    return 2 * _FRACTION_BITS + rows.bit_length() + 1


def _mask(public: PublicKey, draw: Draw) -> int:
    """Draw a mask uniformly from all plain numbers, so that a masked sum reveals nothing."""
    drawn = int.from_bytes(draw((public.n.bit_length() + 7) // 8 + _SPARE_BYTES), "big")
    return drawn % public.n - public.n // 2


VERTICAL_LOGISTIC = vertical_algorithm(
    "vertical-logistic",
    LogisticSettings,
    LogisticActiveParty,
    LogisticPassiveParty,
    lambda _: ModelSpec("logistic", loss="bce"),
)
"""Logistic regression for two classes, or linear regression, over the columns of all parties.

https://arxiv.org/abs/1711.10677
"""
