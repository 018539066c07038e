"""Simulates a vertical course, and counts the cells that seat 0 recovers, and the labels that a passive party does."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from p2pfl.attacks.vertical import BinBounds, is_right, learned
from p2pfl.compute.inline import Inline
from p2pfl.course.audit.results import AttackResult
from p2pfl.course.audit.rows import RowAudit
from p2pfl.errors import require
from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.node.node import Node
from p2pfl.tables.vertical.comparison import Integers, array_of
from p2pfl.tables.vertical.methods.logistic import LogisticActiveParty, LogisticPassiveParty, Scores
from p2pfl.tables.vertical.parties import ActiveParty
from p2pfl.tables.vertical.tree_active import Sums, TreeActiveParty
from p2pfl.tables.vertical.tree_passive import RowBins, Sides, SplitNodes, Tally
from p2pfl.wire.message import Message, Request

__all__ = ["PartyAudit"]

_KEY_BITS = 256  # encryption changes nothing that the parties learn, and larger keys are slow
_KNOWN, _MOST_KNOWN = 0.2, 500  # the share of the training rows whose true values an attacker has
_MOST_SEEN = 256  # numbers for each row, from the first rounds
_ERRORS = 3.1  # the standard errors that chance exceeds in one of 1,000 audits


@dataclass(eq=False)
class _Views:
    """All that seat 0 has received of a passive party's rows, and that this party has received of the labels."""

    seat: int
    scores: list[Floats] = field(default_factory=list)
    bins: Floats | None = None
    bounds: BinBounds | None = None
    of_labels: list[Floats] = field(default_factory=list)  # for each training row


class _CuriousActive(ActiveParty):
    """An active party that keeps the scores of one passive party."""

    views: _Views

    async def ask[ReplyT: Message](self, node: Node, requests: Mapping[int, Request[ReplyT]]) -> dict[int, ReplyT]:
        answers = await super().ask(node, requests)
        self._note(requests.get(self.views.seat), answers.get(self.views.seat))
        return answers

    def _note(self, asked: object, answer: object) -> None:
        if isinstance(answer, Scores):
            self.views.scores.append(array_of(answer.scores, np.float64))


class _CuriousGrower(_CuriousActive, TreeActiveParty):
    """An active party that keeps the bins, sums and sides of one passive party, and the nodes that it has told it."""

    def _note(self, asked: object, answer: object) -> None:
        if isinstance(answer, RowBins):
            self.views.bins = self._read_bins(answer).astype(np.float64)
        elif isinstance(asked, Tally):
            places = np.full(self.training, -1)
            places[self._rows] = array_of(asked.nodes, np.int64)
            self.views.of_labels += [1.0 * (places == each) for each in range(asked.many)]
        elif isinstance(asked, SplitNodes) and isinstance(answer, Sides) and self.views.bounds:
            places, right = array_of(asked.places, np.int64), array_of(answer.right, np.uint8).astype(np.int64)
            for place, column, last, *_ in array_of(asked.choices, np.int64).tolist():
                self.views.bounds.take_split(rows := np.flatnonzero(places == place), right[rows], column, last)

    async def _tally(self, node: Node, nodes: Integers, places: Integers, derivatives: Integers, above: Sums) -> Sums:
        found, views = await super()._tally(node, nodes, places, derivatives, above), self.views
        if self._rules.encrypts:
            sums = found[views.seat].reshape(len(nodes), len(self._layouts[views.seat].columns), -1, 2)
            views.bounds = views.bounds or BinBounds(len(self.rows), sums[0])
            for place, own in zip(nodes, sums, strict=True):
                views.bounds.take_sums(self._rows[places == place], derivatives[places == place], own)
        return found


class _CuriousPassive(LogisticPassiveParty):
    """A passive party that keeps the shortest residuals that fit each of its gradients."""

    views: _Views

    def _unmasked(self, numbers: Sequence[int]) -> Floats:
        gradient = super()._unmasked(numbers)
        self.views.of_labels.append(np.linalg.lstsq(self._part.trained.T, gradient, rcond=None)[0].astype(np.float64))
        return gradient


_CURIOUS = (
    (LogisticActiveParty, _CuriousActive),
    (LogisticPassiveParty, _CuriousPassive),
    (TreeActiveParty, _CuriousGrower),
)


@dataclass(eq=False)
class PartyAudit(RowAudit):
    """The attacks of seat 0 on the columns of `seat`, and of `seat` on the labels. Raises ConfigError."""

    attacks = (*RowAudit.attacks, "labels")

    def __post_init__(self) -> None:
        parties = self.setup.topology.n
        require(0 < self.seat < parties, f"--seat is {self.seat}; name a passive party, from 1 to {parties - 1}")
        self._views, self._parties = _Views(self.seat), dict[int, Any]()

    def simulate(self) -> None:
        config = self.setup.config
        quick = replace(config, course=replace(config.course, key_bits=_KEY_BITS, insecure_keys=True))
        roles = {seat: replace(self.setup, config=quick).roles(seat, Inline()) for seat in self.setup.shards}
        self._parties = {seat: roles[seat][0] for seat in (0, self.seat)}
        for party in self._parties.values():
            for honest, curious in _CURIOUS:
                if isinstance(party, honest):
                    party.__class__ = type(honest.__name__, (curious, type(party)), {"views": self._views})
        rounds = self.run_roles(roles)
        rows = self._parties[0].training
        self.about = f"seats 0 and {self.seat} kept what they received about {rows:,} training rows, in {rounds} rounds"

    def run(self, name: str) -> AttackResult:
        views, active, passive = self._views, self._parties[0], self._parties[self.seat]
        order = np.random.default_rng(0).permutation(active.training)
        own, known = (
            passive.table.x.flatten(1).double().numpy()[passive.rows[order]],
            min(_MOST_KNOWN, math.ceil(_KNOWN * len(order))),
        )
        if name == "labels" and views.of_labels:
            true, own = active.y[order, None], np.nan_to_num(own)
            seen = np.stack(views.of_labels[:_MOST_SEEN], 1)[order]
            guesses, without = (learned(each, true[:known]) for each in (seen, own))
            claim, baseline = f"seat {self.seat} recovers the label of", "from its own columns alone"
        elif name != "labels" and (views.scores or views.bounds or views.bins is not None):
            if views.scores:
                true, guesses = own, learned(np.stack(views.scores, 1)[order], own[:known])
            else:
                true, known = 1.0 * passive._grove.codes[order], 0
                guesses = (views.bounds.bins if views.bounds else np.asarray(views.bins))[order]
            without, baseline = np.roll(guesses, len(order) // 2, 0), "with the same guesses for other rows"
            what = f"{'value' if views.scores else 'bin'} of {'every' if name == 'whole rows' else 'an average'} column"
            claim = f"seat 0 recovers the {what} of seat {self.seat} for"
        else:
            return AttackResult(name, "does not apply", "the attacker receives nothing about single rows")
        right, lucky = (is_right(each, true)[known:] for each in (guesses, without))
        right, lucky = (each.min(1) if name == "whole rows" else each.mean(1) for each in (right, lucky))
        is_real = (right - lucky).mean() > _ERRORS * (right - lucky).std() / math.sqrt(len(right))
        sentence = f"{claim} {right.mean():.1%} of {len(right):,} rows ({lucky.mean():.1%} {baseline})"
        sentence += f", if it knows the truth for {known} others" * bool(known)
        return AttackResult(
            name, "succeeded" if is_real else "failed", sentence, float(right.mean()), float(lucky.mean())
        )
