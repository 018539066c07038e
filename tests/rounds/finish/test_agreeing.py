"""All connected nodes end with the mean of their models, bit for bit the same, whatever happens meanwhile."""

import asyncio
import math
from collections import Counter
from random import Random
from types import SimpleNamespace

import pytest
import torch

from p2pfl.course.catalogue import CATALOGUE
from p2pfl.errors import ConfigError, ImpossibleValue
from p2pfl.node.events import CourseEnded
from p2pfl.node.waits.relinking import relink_due
from p2pfl.rounds.finish.agreeing import Agreeing, GatherMean, MeanOfModels, _holds, _Mean
from p2pfl.rounds.finish.events import ModelAgreed, ModelRefused, NotAgreed
from p2pfl.rounds.finish.plausibility import Plausibility
from p2pfl.rounds.finish.wave import Rank, Wave
from tests.matrix.table import prepared
from tests.rounds.finish.kit import Finishing, setup_of
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
RING = {"family": "ring", "n": 6}
ROBUST = {"rule": "median", "byzantine": 1}
GOSSIP = [name for name, entry in CATALOGUE.items() if entry.kind == "gossip"]


def agreeing(topology=RING, tables=None, **course):
    return setup_of(topology, tables, finish="agree", **course)


def root_of(run):
    """The seat whose wave all nodes have joined, or None."""
    trees = {seat: run.role(seat)._tree for seat in range(run.world.n) if run.role(seat)._stance is not None}
    roots = [seat for seat, tree in trees.items() if not tree.parent]
    return roots[0] if len(trees) == run.world.n and len(roots) == 1 else None


@pytest.mark.parametrize("name", GOSSIP)
def test_every_algorithm_ends_with_one_model(name):
    run = Finishing(prepared(name, rounds=3, finish="agree")).play()
    assert len(run.finals) == run.world.n and run.distinct() == 1 and not run.told(NotAgreed)
    assert {event.members for event in run.told(ModelAgreed).values()} == {run.world.n}
    torch.testing.assert_close(run.finals[0], run.mean())


@pytest.mark.parametrize(
    "topology",
    [
        {"family": "star", "n": 5},
        {"family": "full", "n": 5},
        {"family": "exponential", "n": 8},
        {"family": "ring", "n": 1},
    ],
    ids=lambda topology: topology["family"],
)
def test_any_connected_graph_gives_the_mean(topology):
    run = Finishing(agreeing(topology, name="pushsum" if topology["family"] == "exponential" else "dpsgd")).play()
    assert len(run.finals) == topology["n"] and run.distinct() == 1 and not run.told(NotAgreed)
    torch.testing.assert_close(run.finals[0], run.mean())


def test_nodes_have_the_same_bytes_if_models_are_sent_rounded():
    run = Finishing(agreeing(tables={"model": {"name": "logistic", "wire": "bfloat16"}})).play()
    assert run.distinct() == 1
    torch.testing.assert_close(run.finals[0], run.mean(), rtol=0.02, atol=0.002)


def test_each_node_sends_one_model_up_and_gets_one_down(monkeypatch):
    answers, answer = Counter(), Agreeing._answer

    async def counted(self, peer, mean):
        answers[peer.seat] += 1
        return await answer(self, peer, mean)

    monkeypatch.setattr(Agreeing, "_answer", counted)
    run = Finishing(agreeing({"family": "ring", "n": 16})).play()
    assert run.distinct() == 1 and sum(answers.values()) == 2 * 15 and max(answers.values()) <= 3


def test_private_tensors_stay_and_are_never_sent():
    setup = agreeing(tables={"model": {"name": "logistic"}}, private=["*bias"])
    run = Finishing(setup).play()
    for seat, final in run.finals.items():
        weight, bias = setup.model.layout.views(final)
        assert torch.equal(weight, setup.model.layout.views(run.finals[0])[0])
        assert torch.equal(bias, setup.model.layout.views(run.world.seats[seat].roles[0].params)[1])
        assert run.role(seat)._parts.numel == weight.numel()
    assert run.distinct() == 6 and len({event.digest for event in run.told(ModelAgreed).values()}) == 1


@pytest.mark.parametrize("returns", [True, False])
def test_the_root_may_be_killed(returns):
    async def weather(run):
        await run.until(lambda: root_of(run) is not None)
        root = root_of(run)
        run.world.kill(root, for_good=not returns)
        if returns:
            await asyncio.sleep(3)
            await run.world.restart(root)

    run = Finishing(agreeing()).play(weather)
    assert len(run.finals) == 5 + returns and run.distinct() == 1 and not run.told(NotAgreed)
    torch.testing.assert_close(run.finals[min(run.finals)], run.mean())


def test_a_short_break_of_a_link_begins_no_new_tree(monkeypatch):
    waves, gather = set(), Agreeing._gather

    async def with_a_break(self, node, depth=0):
        if depth and not waves:
            run.world.memory.cut(node.id, self._tree.parent)
        if depth:
            waves.add(self._tree.wave)
        return await gather(self, node, depth)

    monkeypatch.setattr(Agreeing, "_gather", with_a_break)
    run = Finishing(agreeing({"family": "ring", "n": 4}))
    run.play()
    assert len(waves) == 1 and len(run.finals) == 4 and run.distinct() == 1
    torch.testing.assert_close(run.finals[0], run.mean())


def test_a_stance_outlasts_its_link_only_for_a_moment():
    old, new = object(), object()
    peer = SimpleNamespace(active=new, lost_at=100.0, connected=True)
    away = SimpleNamespace(active=None, lost_at=100.0, connected=False)
    assert [_holds(away, old, now) for now in (relink_due(away) - 0.1, relink_due(away))] == [True, False]
    due = relink_due(peer) + 5  # a new link gets time to bring a fresh one
    assert [_holds(peer, old, now) for now in (due - 0.1, due)] == [True, False]
    assert _holds(peer, new, due)


def test_a_restarted_node_keeps_the_result_that_it_has_stored():
    async def weather(run):
        await run.until(lambda: any(run.role(seat)._result for seat in range(6)))
        first = next(seat for seat in range(6) if run.role(seat)._result)
        await run.until(lambda: all(run.role(seat)._result for seat in ((first + 1) % 6, (first - 1) % 6)))
        seat = (first + 1) % 6
        run.world.kill(seat)
        await asyncio.sleep(10)
        assert len(run.told(CourseEnded)) == 5
        await run.world.restart(seat)

    run = Finishing(agreeing(rejoin_seconds=2)).play(weather)
    assert len(run.finals) == 6 and run.distinct() == 1


@pytest.mark.parametrize("seed", sweep(range(100), range(3)))
def test_kills_and_lost_links_at_any_time_leave_one_model(seed):
    draw = Random(seed)

    async def weather(run):
        await run.until(lambda: any(run.role(seat)._stance for seat in range(6)))
        if draw.random() < 0.7:
            await run.until(lambda: root_of(run) is not None or run.told(CourseEnded))
        for _ in range(3):
            await asyncio.sleep(draw.uniform(0, 0.4))
            seat = draw.randrange(6)
            if draw.random() < 0.5:
                run.world.memory.cut(run.world.peer_id(seat), run.world.peer_id((seat + 1) % 6))
            elif run.world.alive(seat) and not run.told(CourseEnded):
                run.world.kill(seat)
                await asyncio.sleep(draw.uniform(0, 2))
                await run.world.restart(seat)

    run = Finishing(agreeing(name=draw.choice(["dpsgd", "dpsgd", "adpsgd", "epidemic"])), seed).play(weather)
    assert len(run.finals) == 6 and run.distinct() == 1 and not run.told(ModelRefused)


def test_each_side_of_a_partition_agrees_by_itself():
    async def weather(run):
        await run.until(lambda: any(run.role(seat)._stance for seat in range(6)))
        for one, other in ((2, 3), (5, 0)):
            run.world.memory.partition(run.world.peer_id(one), run.world.peer_id(other))

    run = Finishing(agreeing()).play(weather)
    for side in ((0, 1, 2), (3, 4, 5)):
        assert run.distinct(side) == 1
        torch.testing.assert_close(run.finals[side[0]], run.mean(side))


@pytest.mark.parametrize("seed", sweep(range(36), range(1)))
def test_an_open_course_ends_with_one_model_while_nodes_come_and_go(seed):
    draw, n = Random(seed), 12
    name = ("dpsgd", "epidemic", "adpsgd", "pushsum", "gossip-learning", "gossip-diloco")[seed % 6]

    async def weather(run):
        await run.until(lambda: sum(run.role(seat)._stance is not None for seat in range(n)) >= 1 + seed % 11)
        first = max((seat for seat in range(n) if run.role(seat)._stance), key=lambda seat: run.role(seat)._tree.wave)
        run.world.kill(first, for_good=True)
        await run.world.join(n)
        run.world._training.add(n)  # the world waits only for nodes that have trained
        await asyncio.sleep(draw.uniform(0, 0.5))
        if run.world.alive(seat := draw.randrange(n)):
            run.world.leave(seat)
            left.add(seat)

    left = set()
    setup = agreeing({"open": True, "n": n, "degree": 4}, name=name, rounds=4, rejoin_seconds=3)
    run = Finishing(setup, seed).play(weather)
    stayed = run.finals.keys() - left
    assert len(stayed) >= n - 1 and run.distinct(stayed) == 1 and not run.told(NotAgreed)
    assert run.told(ModelAgreed)[n].members >= n - 2


def liar(change):
    """Changes the role Agreeing of seat 0."""
    return lambda seat, roles: None if seat else change(roles[-2])


@pytest.mark.parametrize("method", ["_negotiate", "_gather"])
def test_a_linked_node_that_falls_silent_holds_nobody_for_ever(method):
    async def silent(*arguments):
        await asyncio.sleep(1000)

    run = Finishing(agreeing(finish_seconds=20), recast=liar(lambda role: setattr(role, method, silent))).play()
    ended = {seat: seconds for seconds, seat, event in run.events if isinstance(event, CourseEnded)}
    assert len(ended) == 6 and max(ended.values()) < 100
    if method == "_negotiate":
        assert run.distinct(range(1, 6)) == 1 and run.told(ModelAgreed)[3].members == 5 and 0 in run.told(NotAgreed)


def announcing(vector):
    def change(role):
        async def negotiate(node, patience, limit):
            await role._take(node, _Mean(vector(role._own.vector), 1000))
            role._announce(node)
            await asyncio.sleep(100)
            return ""

        role._negotiate = negotiate

    return liar(change)


@pytest.mark.parametrize("lie", [lambda own: -10 * own, lambda own: own * math.nan])
def test_robust_nodes_refuse_a_far_result_and_agree_without_its_sender(lie):
    run = Finishing(agreeing({"family": "full", "n": 6}, robust=ROBUST), recast=announcing(lie)).play()
    honest = range(1, 6)
    assert run.distinct(honest) == 1 and {run.told(ModelRefused)[seat].peer for seat in honest} == {"seat 0"}
    torch.testing.assert_close(run.finals[1], run.mean(honest))


@pytest.mark.smoke
async def test_a_near_model_is_refused_if_it_is_bad_on_the_own_examples():
    async def loss(model):
        return 1 + float(model[0]) ** 2

    judge = Plausibility(torch.zeros(2), 1, loss)
    for neighbor, model in enumerate([[0.0, 1.0], [0.1, 0.5], [100.0, 0.0]]):
        await judge.note(neighbor, torch.tensor(model))
    found = [await judge.objection(torch.tensor(mean)) for mean in ([0.2, 2.0], [2.0, 0.0], [0.0, 3.5])]
    assert [bool(reason) for reason in found] == [False, True, True]


@pytest.mark.smoke
def test_robust_nodes_refuse_a_result_that_is_only_bad(monkeypatch):
    monkeypatch.setattr("p2pfl.rounds.finish.plausibility._LEAST_REACH", math.inf)
    run = Finishing(
        agreeing({"family": "full", "n": 5}, robust=ROBUST), recast=announcing(lambda own: -10 * own)
    ).play()
    torch.testing.assert_close(run.finals[1], run.mean(range(1, 5)))


def test_without_a_robust_rule_one_peer_decides():
    run = Finishing(agreeing(), recast=announcing(lambda own: -10 * own)).play()
    assert run.distinct() == 1 and run.told(ModelAgreed)[3].members == 1000


def test_robust_nodes_leave_out_a_far_part_of_the_mean():
    def change(role):
        async def gather(node, depth=0):
            return _Mean(-10 * role._own.vector, 1000)

        role._gather = gather

    run = Finishing(agreeing({"family": "full", "n": 6}, robust=ROBUST), recast=liar(change)).play()
    assert run.distinct(range(1, 6)) == 1 and run.told(ModelRefused)
    torch.testing.assert_close(run.finals[1], run.mean(range(1, 6)))


def test_robust_nodes_take_an_honest_mean():
    topology = {"family": "regular", "n": 10, "parameters": {"degree": 4}}
    run = Finishing(agreeing(topology, {"partition": {"scheme": "dirichlet", "min_examples": 2}}, robust=ROBUST)).play()
    assert run.distinct() == 1 and not run.told(NotAgreed)


def test_a_diverged_node_is_left_out_and_gets_the_result():
    def change(role):
        agree = role.agree
        role.agree = lambda node, own, *rest: agree(node, own * math.nan, *rest)

    run = Finishing(agreeing(), recast=liar(change)).play()
    assert run.distinct() == 1
    torch.testing.assert_close(run.finals[0], run.mean(range(1, 6)))


@pytest.mark.parametrize(
    "make", [lambda: Wave(-1, 0), lambda: Rank(0, ""), lambda: MeanOfModels(0), lambda: GatherMean(Wave(0, 0), -2)]
)
def test_impossible_numbers_are_refused(make):
    with pytest.raises(ImpossibleValue):
        make()


@pytest.mark.parametrize(
    ("course", "field"),
    [
        ({"finish": "same"}, "course.finish"),
        ({"finish_seconds": 0}, "course.finish_seconds"),
        ({"finish": "agree", "privacy": "secagg-hood"}, "course.finish"),
    ],
)
def test_settings_that_cannot_work_are_refused(course, field):
    with pytest.raises(ConfigError, match=field):
        setup_of({"family": "full", "n": 5}, **course)
