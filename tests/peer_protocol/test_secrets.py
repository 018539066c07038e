"""One member cannot read the others from the ranges and the total that it really unmasks in a group."""

import asyncio
import base64
import itertools
import math
from contextvars import ContextVar

import numpy as np
import pytest
import torch

from p2pfl import Policy
from p2pfl.peer_protocol.calls.step_maker import StepRetried
from p2pfl.sums.encoding import unpacked_ranges
from p2pfl.sums.masked.messages import Mask
from p2pfl.sums.trees import leaves
from p2pfl.sums.trees.digits import WordFormat
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.rounding import ChunkMemory, UnitGrid
from tests.peer_protocol.members import Hosts, consenting

pytestmark = pytest.mark.slow
ROWS = np.array([1213, 3407, 2750, 571, 1894])
SIZE = 1200
SHAPES = {"short": (SIZE,), "large": (40, 30)}  # see `matrices_are_large`
FLOATS = {"bf16": torch.bfloat16, "f16": torch.float16, "f32": torch.float32, "f64": torch.float64}
INTEGERS = {"i8": torch.int8, "u8": torch.uint8, "i32": torch.int32, "i64": torch.int64}
MEMBER = ContextVar("member", default=-1)
each_size = pytest.mark.parametrize("members", [3, 5])


@pytest.fixture(autouse=True)
def matrices_are_large(monkeypatch):
    """They get one word for each entry, as trained weights do, and tensors that would make these tests slow."""
    digits = TreeEncoding._digits

    def fewer(encoding, number):
        leaf = encoding.layout.leaves[number]
        is_large = len(leaf.shape) == 2 and leaf.dtype != "f64" and (encoding.has_base or not encoding.is_mean)
        return 1 if is_large and leaf.dtype in FLOATS else digits(encoding, number)

    monkeypatch.setattr(TreeEncoding, "_digits", fewer)
    TreeEncoding.planned.cache_clear()
    yield
    TreeEncoding.planned.cache_clear()


class Curious:
    """The last member follows the protocol, and keeps the total of its last sum with all bits."""

    def __init__(self, monkeypatch, members):
        self.members = members
        self.others = ROWS[: members - 1]
        result = TreeEncoding.result

        def keep(encoding, total, base, ranges, *more):
            if MEMBER.get() == members - 1:
                self.encoding, self.base, self.ranges = encoding, base, ranges
                self.words = np.array(total[0 : len(total)])
            return result(encoding, total, base, ranges, *more)

        monkeypatch.setattr(TreeEncoding, "result", keep)

    async def mean(self, values, base=None, weights=ROWS):
        async def program(group, number):
            if base is not None:
                await group.start_from(base)
            if weights is None:
                return await group.sum(values[number])
            return await group.average(values[number], weight=int(weights[number]))

        hosts = Hosts(self.members)
        for number in range(self.members):
            MEMBER.set(number)
            hosts.start(number, program)
        return (await hosts.outcomes())[-1]

    @property
    def rows(self):
        """The words of the only leaf, a row for each digit."""
        (bundle,) = self.encoding._bundles(frozenset())
        return self.words.view("<i4")[bundle.words].reshape(-1, bundle.size)

    def weighted_total(self):
        """The sum of weight times change, as the words have it."""
        (bundle,) = self.encoding._bundles(frozenset())
        before = self.encoding._entries(self.base)
        code = self.encoding._code(bundle, self.ranges, self.encoding._entries(self.encoding.layout.blank()), before)
        if isinstance(code, leaves.LargeLeaf):
            return (
                self.rows[0]
                * np.float64(code._grid(before.get(0), ChunkMemory(SIZE).rows(SIZE, np.float32)).units)
                * code.scale
            )
        return WordFormat().total(self.rows, code._bound, np.longdouble) * code.scale

    def share_read(self, total, moves, choices):
        """The share of entries in which the closest fit to a total of weighted moves is what all others have."""
        guesses = np.array(list(itertools.product(choices, repeat=self.members - 1)))
        rest = np.float64(total) - ROWS[self.members - 1] * moves[-1]
        best = np.abs(guesses @ self.others - rest[:, np.newaxis]).argmin(axis=1)
        return (moves[:-1] == guesses[best].T).all(axis=0).mean()


def near(dtype, members, reach=3):
    """A base, and values that lie a few last places from it. Returns these counts and the last place too."""
    rng = np.random.default_rng(0)
    unit = torch.finfo(dtype).eps if dtype.is_floating_point else 1
    start = 1.5 if dtype.is_floating_point else 50
    base = start + unit * rng.integers(-20, 20, SIZE)
    moves = rng.integers(-reach, reach + 1, (members, SIZE))
    return torch.tensor(base).to(dtype), [torch.tensor(base + unit * each).to(dtype) for each in moves], moves, unit


@pytest.mark.pairings
@pytest.mark.smoke
@each_size
@pytest.mark.parametrize(
    ("name", "shape"), [*itertools.product(FLOATS, SHAPES), *itertools.product(INTEGERS, ["short"])]
)
async def test_the_total_of_a_later_mean_has_no_finer_steps_than_the_result(monkeypatch, members, name, shape):
    curious = Curious(monkeypatch, members)
    base, values, moves, unit = near((FLOATS | INTEGERS)[name], members)
    result = await curious.mean([each.reshape(SHAPES[shape]) for each in values], base.reshape(SHAPES[shape]))
    steps = (result.flatten().double() - base.double()).numpy() / unit
    totals = np.float64(curious.weighted_total() / unit / ROWS[:members].sum())
    assert np.diff(np.unique(totals)).min() >= 1 and np.abs(totals - steps).max() < 1
    by_total = curious.share_read(curious.weighted_total() / unit, moves, range(-3, 4))
    assert by_total < curious.share_read(steps * ROWS[:members].sum(), moves, range(-3, 4)) + 0.03 < 0.15


@pytest.mark.pairings
@each_size
@pytest.mark.parametrize("name", [*FLOATS, *INTEGERS])
async def test_the_total_of_a_first_mean_fits_no_values_better_than_the_result(monkeypatch, members, name):
    curious = Curious(monkeypatch, members)
    base, values, moves, unit = near((FLOATS | INTEGERS)[name], members)
    result = await curious.mean(values)
    weight = ROWS[:members].sum()
    by_total = curious.share_read(
        (curious.weighted_total() - weight * np.longdouble(base.double().numpy())) / unit, moves, range(-3, 4)
    )
    by_result = curious.share_read(weight * (result.double() - base.double()).numpy() / unit, moves, range(-3, 4))
    assert by_total < by_result + 0.03 < 0.15


async def test_without_rounding_that_member_would_read_the_others(monkeypatch):
    curious = Curious(monkeypatch, 3)
    monkeypatch.setattr(UnitGrid, "cover", lambda *_: None)
    base, values, moves, unit = near(torch.bfloat16, 3)
    await curious.mean(values)
    total = curious.weighted_total() - ROWS[:3].sum() * base.double().numpy()
    assert curious.share_read(total / unit, moves, range(-3, 4)) > 0.99


@pytest.mark.pairings
@each_size
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("name", ["bf16", "f16"])
async def test_singles_that_are_copies_of_half_precision_do_not_show_it(monkeypatch, members, shape, name):
    curious = Curious(monkeypatch, members)
    base, values, moves, unit = near(FLOATS[name], members)
    sizes = 2.0 ** -(np.arange(SIZE) % 4)  # as in any real tensor
    unit *= sizes
    copies = [(each * torch.tensor(sizes)).float().reshape(SHAPES[shape]) for each in (*values, base)]
    await curious.mean(copies[:-1], copies[-1])
    assert curious.share_read(curious.weighted_total() / unit, moves, range(-3, 4)) < 0.3


@pytest.mark.pairings
@each_size
@pytest.mark.parametrize("name", FLOATS)
@pytest.mark.parametrize("weights", [None, ROWS], ids=["sum", "mean"])
async def test_a_small_value_does_not_show_below_the_last_place_of_a_large_one(monkeypatch, members, name, weights):
    curious = Curious(monkeypatch, members)
    dtype = FLOATS[name]
    _, values, _, unit = near(dtype, members, reach=20)
    has_it = np.arange(SIZE) % 2
    values[0] = torch.tensor(has_it * unit / 16).to(dtype)
    await curious.mean(values, weights=weights)
    factors = np.ones(members) if weights is None else ROWS
    known = sum(
        factor * np.longdouble(each.double().numpy())
        for factor, each in zip(factors[1:members], values[1:], strict=True)
    )
    guesses = np.abs(curious.weighted_total() - known) > factors[0] * unit / 32
    assert (guesses == has_it).mean() < 0.6  # although it is told all values but that one


@each_size
@pytest.mark.parametrize("weights", [None, ROWS], ids=["sum", "mean"])
async def test_truth_values_are_not_counted(monkeypatch, members, weights):
    curious = Curious(monkeypatch, members)
    votes = np.random.default_rng(0).random((members, SIZE)) < 0.5
    votes[-1] = False
    result = await curious.mean(list(votes), weights=weights)
    sizes = WordFormat().total(curious.rows, 1.0, np.float64)[result]
    counts = votes.sum(axis=0)[result]
    best = max(((sizes > cut) == (counts > 1)).mean() for cut in np.quantile(sizes, np.linspace(0, 1, 50)))
    assert best < max((counts > 1).mean(), (counts == 1).mean()) + 0.07


async def test_truth_values_do_not_show_the_weights(monkeypatch):
    curious = Curious(monkeypatch, 3)
    await curious.mean([np.arange(20_000) > member for member in range(3)])
    sizes = np.sort(WordFormat().total(curious.rows, 1.0, np.float64))
    values, counts = np.unique(np.float32(sizes / sizes[-10]).round(4), return_counts=True)
    assert values[(counts > 8) & (values > 0.002)].tolist() == [1], "only the common limit recurs"


# -- ranges ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("shape", [(), (2, 2)], ids=["single numbers", "large tensors"])
async def test_the_ranges_of_three_members_do_not_show_their_powers_of_two(monkeypatch, shape):
    curious = Curious(monkeypatch, 3)
    powers = np.random.default_rng(0).integers(0, 4, (3, 300))
    powers[2] = -40
    await curious.mean(
        [[np.full(shape, 0.7 * 2.0**power, np.float32) for power in row] for row in powers], weights=None
    )
    totals = (2.0 ** powers[:2]).sum(axis=0)
    choices = np.unique(totals)
    ranges = curious.ranges[1:301]
    scaled = ranges / np.median(ranges / totals)
    assert (choices[np.abs(np.log(scaled[:, None] / choices)).argmin(axis=1)] == totals).mean() < 0.55


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize("members", [4, 5])
@pytest.mark.parametrize("shape", [(), (2, 2)], ids=["single numbers", "large tensors"])
async def test_a_sum_that_is_tried_again_does_not_show_the_ranges_of_the_lost_member(members, shape):
    rates = np.random.default_rng(0).uniform(0.01, 0.5, (members, 100))
    heard, lost = [], []

    def watch(link, packet):
        tag = packet.said and packet.said[2].tag
        if tag == Mask.tag and link.remote == hosts.nodes[members - 1].id:
            heard.append(unpacked_ranges(base64.b64decode(packet.said[2].content.fields["ranges"])))
        if tag == "Masked" and not lost:
            lost.append(hosts.leader)
            hosts.network.kill(hosts.nodes[lost[0]].id)
            hosts.tasks.pop(lost[0]).cancel()

    async def program(group, number):
        await group.start_from([np.zeros(shape, np.float32)] * 100)
        await asyncio.sleep(10)
        return await group.average(
            [np.full(shape, rate, np.float32) for rate in rates[number]], weight=int(ROWS[number])
        )

    hosts = Hosts(members, latency=0.02, watch=watch)
    await hosts.run(program)
    first, second = heard
    powers = np.array([2.0 ** math.frexp(ROWS[lost[0]] * rate)[1] for rate in rates[lost[0]]])
    assert (np.abs((first - second)[1:101] / powers / 1.5 - 1) < 0.3).mean() < 0.4
    for ranges, weight in ((first, ROWS[:members].sum()), (second, np.delete(ROWS[:members], lost).sum())):
        assert 1.01 * weight < ranges[0] < 2.02 * weight


@consenting
async def test_the_blur_of_the_weights_changes_only_with_the_members(monkeypatch):
    totals = []
    result = TreeEncoding.result

    def keep(encoding, total, base, ranges, *more):
        totals.append((int(total[0:1][0]), ranges[0]))
        return result(encoding, total, base, ranges, *more)

    async def program(group, number):
        for step in range(6):
            await group.average(1.0, weight=int(ROWS[number]) if step < 3 or number else 0)

    monkeypatch.setattr(TreeEncoding, "result", keep)
    await Hosts(4).run(program)
    assert sorted(count for count, _ in set(totals)) == [3, 4]


@consenting
async def test_the_leader_is_not_told_why_a_member_withdraws():
    reasons = []
    for value, weight in ((-math.inf, 1), (1.0, 10**6)):
        hosts = Hosts(5)
        for number in range(4):
            hosts.start(number, lambda group, n: group.average(1.0, weight=1))
        hosts.start(4, lambda group, n, given=(value, weight): group.average(*given), policy=Policy(min_cohort=3))
        await hosts.outcomes()
        reasons += [event.reason for event in hosts.told(StepRetried)]
    assert len(reasons) == 2 and reasons[0] == reasons[1]
