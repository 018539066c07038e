"""Runs each attack on what the curious node has received, and compares its result with guessing.

The attacker knows the course, and has examples of the same kind that nobody trains on: the test part.
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from p2pfl.attacks.gradients import implied_gradients
from p2pfl.attacks.imitation import Imitator
from p2pfl.attacks.inversion import Search, deep_leakage, invert
from p2pfl.attacks.leaks import layer_input
from p2pfl.attacks.membership import by_loss, confidence
from p2pfl.attacks.properties import property_scores
from p2pfl.attacks.scores import auc
from p2pfl.compute.inline import Inline
from p2pfl.course.audit.eavesdropping import Eavesdropper, Glimpse
from p2pfl.course.audit.results import AttackResult, Likenesses, OutOfTime, by_luck
from p2pfl.course.build import Setup
from p2pfl.course.building.setup import with_budgets
from p2pfl.data.dataset import Shard
from p2pfl.errors import require

__all__ = ["Audit"]

_NEARER = 0.5  # a recovered example has less than this share of the relative error of the luckiest guess
_RARE = 0.01  # how often guessing reaches a score that is called a success
_ERRORS = 2.33  # the standard errors that a normal variable exceeds as rarely
_SHOWN = 8  # pairs of examples
_ALIKE = 0.01  # candidates that differ by no more in any input are shown once
_ROWS = 256  # of a first layer, each of which gives a candidate
_SEARCHED = 4  # the most examples that a search looks for at once
_SMOOTHNESS = (0.002, 0.05)  # weights of total variation; exact gradients need little, and others more
_EXAMPLES = 1000  # the most members, and outsiders, that are compared
_GAMES = 24  # rounds with the property, and as many without; half of them teach the attacker
_CLASSES = 10  # the most that are imitated
_MODELS = 4  # the most that teach the generator of a class
_FEW = 8  # examples or games, below which nothing is measured


class _Inapplicable(Exception):
    """An attack cannot be tried on this course. The text says why."""


@dataclass(slots=True)
class Audit:
    """The attacks on one seat of a course. Raises ConfigError if they cannot be tried."""

    node: Eavesdropper
    rounds: int
    seconds: float
    """The time for the simulation, and for each attack."""
    column: str = ""
    """The feature of a table whose high values are the property; empty: the first one."""
    glimpses: list[Glimpse] = field(default_factory=list)
    _end: float = math.inf

    def __post_init__(self) -> None:
        dataset = self.node.setup.dataset
        dataset.require_plain("p2pfl audit", "it has no attack on such data")
        numbers = dataset.x.is_floating_point() and dataset.edges is None and self.node.setup.model.plain
        require(numbers, f"data.source: p2pfl audit attacks images and tables of numbers, but not {dataset.name}")
        choices = f"name one of {', '.join(dataset.features)}" if dataset.features else "leave it out"
        known = not self.column or self.column in dataset.features
        require(known, f"--property is {self.column!r}, which is no feature of {dataset.name}; {choices}")
        few = f"the attacker needs {2 * _FEW} examples that nobody trains on, and seat {self.node.seat} has fewer"
        require(len(self._outsiders()) >= 2 * _FEW, f"{few}; raise data.test_share or partition.holdout")

    @property
    def attacks(self) -> dict[str, Callable[[str], AttackResult]]:
        """The attacks by name."""
        return {
            "inversion": self._inversion,
            "inversion of one step": self._one_step,
            "membership": self._membership,
            "property": self._property,
            "class representatives": self._representatives,
        }

    @property
    def about(self) -> str:
        """A sentence on who has received what, after `simulate`."""
        node, got = self.node, "masked sums with the update" if self.node.summed else "updates"
        seen = f"{len(self.glimpses)}, up to round {self.glimpses[-1].round + 1} of {node.setup.config.course.rounds}"
        return f"{got} of seat {node.seat} that {node} received: {seen}"

    def simulate(self) -> None:
        """Run the course. Raises ConfigError if the curious node gets no usable update of the seat."""
        self._end = time.monotonic() + self.seconds
        self.glimpses = self.node.listen(self.rounds, self._check)
        nothing = f"{self.node} got no update of seat {self.node.seat}"
        require(bool(self.glimpses), f"{nothing}; raise --rounds or --seconds, or name another --seat")
        finite = all(each.after.isfinite().all() for each in self.glimpses)
        require(finite, f"the updates of seat {self.node.seat} are not finite; lower train.lr")

    def run(self, name: str) -> AttackResult:
        """Try one of `attacks`, after `simulate`."""
        self._end = time.monotonic() + self.seconds
        try:
            return self.attacks[name](name)
        except _Inapplicable as reason:
            return AttackResult(name, "does not apply", str(reason))
        except OutOfTime:
            return AttackResult(name, "ran out of time", f"it needs more than {self.seconds:g} s; raise --seconds")

    def _check(self) -> None:
        if time.monotonic() > self._end:
            raise OutOfTime

    @contextmanager
    def _timed(self) -> Iterator[None]:
        """Let each forward pass in the block raise OutOfTime."""
        with self.node.setup.model.module.register_forward_pre_hook(lambda module, inputs: self._check()):
            yield

    def _members(self, seat: int) -> Shard:
        shard = self.node.setup.learner(seat, Inline()).shard
        assert shard is not None, "the seat holds examples"
        return shard

    def _outsiders(self) -> Shard:
        """Examples like those of the seat, which nobody trains on."""
        own = self._members(self.node.seat)
        held = self.node.setup.learner(self.node.seat, Inline()).validation
        return replace(own, indices=torch.cat([own.dataset.test_indices, *([] if held is None else [held.indices])]))

    def _require_classes(self) -> None:
        setup = self.node.setup
        if setup.dataset.row_classes < 2 or setup.model.width < setup.dataset.row_classes:
            raise _Inapplicable("it needs a model with one output for each class")

    def _first(self, setup: Setup) -> Glimpse:
        """The first update of the seat in a variant of the course."""
        self._check()
        found = replace(self.node, setup=setup).listen(self.glimpses[0].round + 1, self._check)
        if not found:
            self._check()
            raise _Inapplicable(f"seat {self.node.seat} sent no update when the round was repeated")
        return found[0]

    def _inversion(self, name: str) -> AttackResult:
        return self._inverted(name, self.node.setup, self.glimpses[0], "the first update")

    def _one_step(self, name: str) -> AttackResult:
        setup = self.node.setup
        train = setup.trains[self.node.seat]
        if train.steps == 1:
            raise _Inapplicable("the course has one step in a round anyway")
        config = replace(setup.config, train=replace(setup.config.train, steps=1))
        short = with_budgets(replace(setup, config=config))
        if short.trains[self.node.seat].steps != 1:
            raise _Inapplicable("[nodes] sets the steps of this seat")
        return self._inverted(name, short, self._first(short), f"train.steps = 1, on a batch of {train.batch_size}")

    def _inverted(self, name: str, setup: Setup, glimpse: Glimpse, source: str) -> AttackResult:
        """Count the true examples that a candidate is much nearer to than guessing ever gets.

        Errors are relative to that of the attacker's nearest own example. Its other examples serve as the guesses.
        """
        seats = [*setup.shards] if self.node.summed else [self.node.seat]
        true = torch.cat([_inputs(self._members(seat)) for seat in seats])
        known, guesses = _inputs(_some(self._outsiders(), 2 * _EXAMPLES)).chunk(2)
        with self._timed():
            candidates = _candidates(setup, glimpse, known, len(seats) * setup.trains[self.node.seat].batch_size)
        usual, _ = _nearest(true, known)
        errors, best = _nearest(true, candidates)
        ratios = (errors / usual).nan_to_num(math.inf, math.inf)
        lucky = _nearest(true, guesses)[0] / usual
        needed = _NEARER * min([1.0, *lucky[lucky > 0].tolist()])  # 0: a duplicate
        count = int((ratios < needed).sum())
        shown = _distinct(ratios.argsort()[: count or None], best, candidates, _SHOWN if count else _SHOWN // 2)
        captions = [f"error {errors[at]:.2f}, guess {usual[at]:.2f}" for at in shown]
        whose = "in the sum, without their owners," if self.node.summed else f"of seat {self.node.seat}"
        sentence = (
            f"{count} of {len(true)} examples {whose} were recovered from {source} (guessing: 0); the best has "
            f"an error of {errors[shown[0]]:.2f} (guessing: {usual[shown[0]]:.2f}; recovered means below "
            f"{needed * usual[shown[0]]:.2g}, which is twice as near as the luckiest guess)"
        )
        pairs = Likenesses(true[shown], candidates[best[shown]], captions)
        return AttackResult(name, "succeeded" if count else "failed", sentence, count, 0, pairs)

    def _membership(self, name: str) -> AttackResult:
        """The better of two scores: the last loss, and the confidence that the seat's trainings have added."""
        self._require_classes()
        model = self.node.setup.model
        sides = _balanced(_some(self._members(self.node.seat), _EXAMPLES), _some(self._outsiders(), _EXAMPLES))
        if len(sides[0]) < _FEW:
            raise _Inapplicable(f"it needs {_FEW} examples of the seat, and as many others of the same classes")

        def gain(side: Shard) -> Tensor:
            steps = [
                confidence(model, each.after, side) - confidence(model, each.before, side) for each in self.glimpses
            ]
            return torch.stack(steps).sum(0)

        with self._timed():
            found = max(auc(*map(gain, sides)), auc(*(by_loss(model, self.glimpses[-1].after, each) for each in sides)))
        return _ranked(name, f"a training example of seat {self.node.seat} is told from another one", found, sides[0])

    def _property(self, name: str) -> AttackResult:
        """Repeat the first round with drawn examples. The attacker learns from rounds with examples of its own."""
        setup, random = self.node.setup, torch.Generator().manual_seed(self.node.setup.config.seed)
        if setup.config.data.person:
            raise _Inapplicable("it draws single rows, but data.person keeps those of a person together")
        own, outsiders = setup.shards[self.node.seat], self._outsiders()
        pools = (outsiders, _some(replace(own, indices=own.dataset.train_indices), 10 * _EXAMPLES))
        values, about = self._property_values(pools)
        cut = values[0].median()
        highs = [each > cut if (values[0] > cut).any() else each >= cut for each in values]
        if min(int(side.sum()) for high in highs for side in (high, ~high)) < 2:
            raise _Inapplicable(f"too few examples differ in {about}; name another feature in --property")

        def update(pool: Shard, chosen: Tensor) -> Tensor:
            shards = {}
            for seat, shard in setup.shards.items():
                rows = pool.indices[chosen] if seat == self.node.seat else pool.indices
                shards[seat] = replace(pool, indices=rows[torch.randint(len(rows), (len(shard),), generator=random)])
            glimpse = self._first(replace(setup, shards=shards))
            return glimpse.after - glimpse.before

        games: list[list[Tensor]] = []
        with suppress(OutOfTime):
            while 2 * len(games) < _GAMES:
                games.append(
                    [update(pool, side) for pool, high in zip(pools, highs, strict=True) for side in (high, ~high)]
                )
        if len(games) < _FEW:
            raise OutOfTime
        having, lacking, *seen = (torch.stack(each) for each in zip(*games, strict=True))
        found = auc(*(property_scores(each, having, lacking).nan_to_num() for each in seen))
        return _ranked(name, _property_claim(about, values[0]), found, games)

    def _property_values(self, pools: Sequence[Shard]) -> tuple[list[Tensor], str]:
        """A number for each example of each pool, and its name."""
        dataset, inputs = self.node.setup.dataset, [_inputs(pool).flatten(1) for pool in pools]
        if dataset.x.dim() > 2:
            return [each.mean(1) for each in inputs], "brightness" if dataset.x.dim() == 4 else "the mean input"
        at = dataset.features.index(self.column) if self.column else 0
        return [each[:, at] for each in inputs], dataset.features[at] if dataset.features else "the first feature"

    def _representatives(self, name: str) -> AttackResult:
        """Count the classes whose imitation is more like the true mean of that class than of any other."""
        self._require_classes()
        setup, own = self.node.setup, self._members(self.node.seat).shifted()
        x, y = own.dataset.batch(_some(own, 10 * _EXAMPLES).indices)
        if x.dim() != 4 or x.min() < 0 or x.max() > 1:
            raise _Inapplicable("it draws images with values from 0 to 1")
        present, counts = torch.unique(y, return_counts=True)
        classes = present[counts.argsort(descending=True, stable=True)[:_CLASSES]].sort().values.tolist()
        if len(classes) ** -len(classes) > _RARE:
            raise _Inapplicable(f"with {len(classes)} classes at the seat, success cannot be told from luck")
        drawn = []
        with self._timed():
            for label in classes:
                imitator = Imitator(setup.model, tuple(x.shape[1:]), label, taken_for=label)
                for glimpse in self.glimpses[:: math.ceil(len(self.glimpses) / _MODELS)]:
                    imitator.improve(glimpse.after)
                drawn.append(imitator.images().detach().mean(0))
        found, means = torch.stack(drawn), torch.stack([x[y == label].mean(0) for label in classes])
        ours, theirs = ((each - each.mean(0)).flatten(1) for each in (found, means))
        nearest = torch.cosine_similarity(ours[:, None], theirs[None], dim=2).argmax(1)
        hits = int((nearest == torch.arange(len(classes))).sum())
        sentence = f"{hits} of {len(classes)} drawn images are most like the mean of their own class (guessing: 1)"
        low, high = found.amin((1, 2, 3), keepdim=True), found.amax((1, 2, 3), keepdim=True)
        stretched = ((found - low) / (high - low)).nan_to_num()  # the generator's images are pale
        pairs = Likenesses(means, stretched, [f"mean of class {own.dataset.classes[label]}" for label in classes])
        is_real = by_luck(hits, len(classes), 1 / len(classes)) <= _RARE
        return AttackResult(name, "succeeded" if is_real else "failed", sentence, hits, 1, pairs)


def _candidates(setup: Setup, glimpse: Glimpse, known: Tensor, batch: int) -> Tensor:
    """Guesses at the examples behind an update: from each unit of a first linear layer, and from a search."""
    model, shape = setup.model, known.shape[1:]
    seen = implied_gradients(model, glimpse.before, glimpse.after, setup.config.train.rate(glimpse.round) or 1.0)
    low, high, classes = float(known.min()), float(known.max()), setup.dataset.row_classes
    found = []
    if len(seen) > 1 and seen[1].dim() == 1 and seen[0].shape == (len(seen[1]), shape.numel()):
        rows = [row for row in seen[1].abs().argsort(descending=True)[:_ROWS].tolist() if seen[1][row]]
        found += [layer_input(seen[0][row, None], seen[1][row, None]).reshape(1, *shape) for row in rows]
    count = min(batch, _SEARCHED)
    if classes > 1 and seen[-1].shape == (classes,):
        if len(shape) == 3:
            labels = seen[-1].argsort()[:count]  # as `leaks.label`, for several examples
            searches = (Search(variation=weight, low=low, high=high) for weight in _SMOOTHNESS)
            found += [invert(model, glimpse.before, seen, labels, (len(labels), *shape), each) for each in searches]
        elif not found:
            found.append(deep_leakage(model, glimpse.before, seen, (count, *shape), classes)[0])
    if not found:
        raise _Inapplicable("it needs an update of a first linear layer with a bias, or of a last bias for each class")
    candidates = torch.cat(found).nan_to_num()
    return candidates.clamp(low, high) if len(shape) == 3 else candidates


def _nearest(true: Tensor, candidates: Tensor) -> tuple[Tensor, Tensor]:
    """For each true example, the root mean square error of the nearest candidate, and that one's place."""
    apart = torch.cat(
        [torch.cdist(some.flatten(1).double(), candidates.flatten(1).double()) for some in torch.split(true, 1024)]
    )
    errors, places = apart.min(1)
    return (errors / math.sqrt(true[0].numel())).round(decimals=6), places


def _distinct(order: Tensor, best: Tensor, candidates: Tensor, most: int) -> list[int]:
    """The first true examples of `order` whose nearest candidates differ. `best`: the places of these candidates."""
    shown: list[int] = []
    while len(order) and len(shown) < most:
        shown.append(int(order[0]))
        differs = (candidates - candidates[best[order[0]]]).flatten(1).abs().amax(1) > _ALIKE
        order = order[differs[best[order]]]
    return shown


def _property_claim(feature: str, values: Tensor) -> str:
    """The two sites that the property attack tells apart, in words. A category is a feature named COLUMN=VALUE."""
    column, is_category, value = feature.partition("=")
    if is_category and len(torch.unique(values)) == 2:
        return f"a site where {column} is always {value} is told from one where it never is"
    return f"a site with only high values of {feature} is told from one with only low values"


def _inputs(shard: Shard) -> Tensor:
    part = shard.shifted()
    return part.dataset.batch(part.indices)[0]


def _some(shard: Shard, most: int) -> Shard:
    """At most so many examples, in a random but fixed order."""
    order = torch.randperm(len(shard), generator=torch.Generator().manual_seed(0))
    return replace(shard, indices=shard.indices[order[:most]])


def _balanced(members: Shard, others: Shard) -> tuple[Shard, Shard]:
    """Equally many examples of each class on both sides. Otherwise the class alone would tell members."""
    sides: tuple[list[Tensor], list[Tensor]] = ([], [])
    for label in torch.unique(members.labels):
        ours, theirs = (each.indices[each.labels == label] for each in (members, others))
        sides[0].append(ours[: len(theirs)])
        sides[1].append(theirs[: len(ours)])
    return replace(members, indices=torch.cat(sides[0])), replace(others, indices=torch.cat(sides[1]))


def _ranked(name: str, claim: str, found: float, side: Shard | Sequence[object]) -> AttackResult:
    """The result for an AUC between two sides of equal size, by the normal approximation of Mann and Whitney's test."""
    luck = 0.5 + _ERRORS * math.sqrt((2 * len(side) + 1) / 12) / len(side)
    sentence = f"{claim} in {found:.0%} of pairs (guessing: 50%, with luck {luck:.0%})"
    return AttackResult(name, "succeeded" if found > luck else "failed", sentence, found, 0.5)
