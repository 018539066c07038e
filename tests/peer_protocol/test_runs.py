"""Runs have names and ends, and calls outside of rounds have identities."""

import asyncio

import numpy as np
import pytest

from p2pfl import ConfigError, Group, InvalidTree, Node, TooFewMembers, UserError
from p2pfl.node.events import Note
from p2pfl.peer_protocol.calls import results
from p2pfl.peer_protocol.member.admission import Admit, Admitter
from p2pfl.peer_protocol.status.notices import forgotten_results
from tests.peer_protocol.members import Hosts, all_of, consenting, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


def counting(steps, by=1.0, size=2, linger=lambda number: 0):
    async def program(group, number):
        model = await group.start_from({"w": np.zeros(size)})
        while group.step < steps:
            await asyncio.sleep(1)
            model = await group.average({"w": model["w"] + by}, weight=1)
        await asyncio.sleep(linger(number))
        return model["w"][0]

    return program


async def at_step(hosts, step):
    await until(lambda: any(hosts.groups[each].step >= step for each in hosts.tasks.keys() & hosts.groups))


# -- the identity of a call --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_start", [True, False])
async def test_a_changed_model_is_refused_by_the_folder_of_its_run(has_start, tmp_path):
    hosts = Hosts(3, tmp_path)
    await hosts.run(counting(2))
    changed = counting(2, size=3) if has_start else lambda group, number: group.average({"w": np.zeros(3)}, weight=1)
    for number, error in enumerate(await hosts.run(changed)):
        assert isinstance(error, InvalidTree)
        assert all(part in str(error) for part in (str(tmp_path / str(number)), "w is f64[3] here", "run="))


async def test_a_second_start_gives_its_own_tree_and_a_latecomer_is_not_given_that_for_the_first():
    async def program(group, number):
        starts = []
        for fold in (0.0, 100.0):
            starts.append(model := await group.start_from(fold))
            for _ in range(3):
                model = await group.average(model + 1, weight=1)
        await asyncio.sleep(100)
        return starts, model

    hosts = Hosts(3)
    for number in range(3):
        hosts.start(number, program)
    await asyncio.sleep(50)
    hosts.start(3, program)
    *outcomes, error = await hosts.outcomes()
    assert outcomes == [([0, 100], 103)] * 3 and isinstance(error, UserError) and "name=" in str(error)


@pytest.mark.parametrize("delay", [5.5, 21, 22])
async def test_a_latecomer_never_mixes_two_named_trees_of_one_shape(delay):
    async def program(group, number):
        first, second = 1.0, 100.0
        while group.step < delay + 8:
            await asyncio.sleep(2)
            first = await group.average(first, weight=1, name="actor")
            second = await group.average(second, weight=1, name="critic")
        return first, second, len(group.contributors)

    hosts = Hosts(3, may_be_left_out=True)
    for number in range(3):
        hosts.start(number, program)
    await asyncio.sleep(delay)
    hosts.start(3, program)
    assert await hosts.outcomes() == [(1, 100, 4)] * 4


@pytest.mark.pairings
@pytest.mark.parametrize("after", [5, 6], ids=["mean", "sum"])
@pytest.mark.parametrize(("count", "victims"), [(3, [2]), (4, [2, 3]), (3, [0, 1, 2])])
async def test_a_loop_of_a_mean_and_metrics_outlives_restarts_and_gets_no_old_metric(count, victims, after, tmp_path):
    async def program(group, number):
        model = await group.start_from(np.zeros(2))
        while model[0] < 4:
            await asyncio.sleep(5)
            model = await group.average(model + 1, weight=1)
            await asyncio.sleep(5)
            assert await group.sum(model[0]) == model[0] * len(group.contributors)
            await asyncio.sleep(5)
            assert await group.average(model[0], weight=1) == model[0]
        return model[0]

    hosts = Hosts(count, tmp_path)
    for number in range(count):
        hosts.start(number, program)
    await at_step(hosts, after - 1)
    await asyncio.sleep(1)
    for number in victims:
        await hosts.kill(number)
    for number in victims:
        hosts.start(number, program)
    assert await hosts.outcomes() == [4] * count


@consenting
async def test_step_and_contributors_belong_to_the_result_that_a_latecomer_gets():
    async def program(group, number):
        examples = await group.sum({"examples": 10})
        found = examples, group.step, len(group.contributors), group.counted
        return found, await counting(12)(group, number)

    hosts = Hosts(3)
    for number in range(3):
        hosts.start(number, program)
    await at_step(hosts, 4)
    hosts.start(3, program)
    assert await hosts.outcomes() == [(({"examples": 30}, 1, 3, number < 3), 11) for number in range(4)]


async def test_members_that_a_cancelled_call_has_split_come_together_again():
    async def program(group, number):
        for turn in range(3):
            await group.average(1.0, weight=1)
            if (number, turn) != (0, 1):
                await group.sum(1)
            if group.step == 4:
                return group.counted
        return None

    assert await Hosts(3).run(program) == [True] * 3


@pytest.mark.smoke
async def test_a_member_is_led_to_the_others_if_they_have_skipped_a_call():
    async def program(group, number):
        while group.step < 3:
            if number == 0 or group.step == 0:
                await group.average(1.0, weight=1)
            await group.sum(1)
        return group.step, group.counted

    assert await Hosts(3).run(program) == [(3, True)] * 3


async def test_a_program_that_averages_changes_of_its_start_is_told():
    async def program(group, number):
        weights = await group.start_from(np.ones(3))
        for _ in range(2):
            weights = weights + await group.average(-0.1 * weights, weight=1)

    hosts = Hosts(1, masked=False)
    assert await hosts.run(program) == [None] and str(*hosts.troubles).startswith("note: this mean is far smaller")


@pytest.mark.smoke
async def test_a_forgotten_result_is_named_once_and_is_never_a_started_model(monkeypatch, tmp_path):
    async def program(group, number):
        model = await group.start_from(7.0 + group.step)
        for each in range(4):
            await group.sum(1, name=f"metric {each}")
        return model

    monkeypatch.setattr(results, "KEPT_RESULTS", 2)
    hosts = Hosts(1, tmp_path, masked=False)
    assert await hosts.run(program) == [7] and hosts.troubles == [forgotten_results()]
    assert await hosts.run(lambda group, number: group.start_from(0.0)) == [7]


@pytest.mark.parametrize("bad", [3, "x" * 101, "two\nlines"])
async def test_a_name_is_a_short_text(bad):
    with pytest.raises(ConfigError, match=r"^run is"):
        Group(peers="host0", run=bad)
    (error,) = await Hosts(1, masked=False).run(lambda group, number: group.sum(1, name=bad))
    assert isinstance(error, ConfigError) and str(error).startswith("name is")


# -- names of runs -----------------------------------------------------------------------------------------------------


@pytest.mark.pairings
@pytest.mark.parametrize("slow_hosts", [1, 3])
@pytest.mark.parametrize("keeps_node", [True, False])
async def test_folds_follow_each_other_in_one_folder(keeps_node, slow_hosts, tmp_path):
    async def host(number):
        found = []
        node = hosts.node(number)
        for fold, by in (("../first", 1.0), ("../First", 100.0)):
            if not node.is_running:
                await node.start()
            async with Group(node, peers=hosts.addresses, folder=tmp_path / str(number), run=fold) as group:
                weight = await counting(3, by, linger=lambda number: 100 * (number < slow_hosts))(group, number)
                found.append((weight, len(group.contributors)))
            if not keeps_node:
                await node.stop()
                node = hosts.node(number)
        await node.stop()
        return found

    hosts = Hosts(4, tmp_path)
    assert await all_of(*map(host, range(4)), seconds=600) == [[(3, 4), (300, 4)]] * 4
    assert hosts.troubles == [] and len(list(tmp_path.glob("0/runs/*"))) == 2


async def test_a_member_that_enters_the_run_before_is_warned():
    hosts = Hosts(4)
    for number in range(4):
        hosts.start(number, counting(3, linger=lambda number: 20 * (number < 3)))
    await hosts.tasks[3]
    assert await hosts.start(3, counting(3, by=100)) == 3
    await hosts.outcomes()
    assert [type(event) for event in hosts.troubles] == [Note] and "--run" in str(hosts.troubles[0])


@pytest.mark.smoke
async def test_a_host_that_asks_for_another_run_gets_no_seat():
    hosts = Hosts(1, masked=False)
    hosts.start(0, counting(30))
    await at_step(hosts, 1)
    async with Node(transport=hosts.network.transport(), peers="host0") as other:
        (peer,) = await other.linked()
        assert (await peer.ask(Admit(masked=False, run_tag="another"))).seat is None
    await hosts.outcomes()
    assert not hosts.troubles


async def test_a_node_of_your_own_keeps_no_role_and_no_seat_of_its_group():
    hosts = Hosts(1)
    async with hosts.node(0) as node:
        roles = node.roles
        async with Group(node, peers="host0", masked=False):
            assert any(isinstance(role, Admitter) for role in node.roles)
        assert (node.roles, node.seat) == (roles, None)


# -- leaving -----------------------------------------------------------------------------------------------------------


@consenting
@pytest.mark.parametrize(
    ("count", "leavers", "masked"), [(6, {0, 1, 2}, True), (7, {3, 4, 5, 6}, True), (3, {0, 2}, False)]
)
async def test_members_that_leave_together_give_up_their_votes(count, leavers, masked):
    hosts = Hosts(count, latency=0.02, masked=masked)
    outcomes = await hosts.run(lambda group, number: counting(2 if number in leavers else 5)(group, number), 30)
    assert outcomes == [2 if number in leavers else 5 for number in range(count)]
    assert not hosts.troubles


@consenting
async def test_a_call_raises_once_too_many_have_left():
    outcomes = await Hosts(4).run(lambda group, number: counting([2, 3, 9, 9][number])(group, number))
    assert outcomes[:2] == [2, 3] and all(isinstance(error, TooFewMembers) for error in outcomes[2:])


@consenting
async def test_the_dead_are_waited_for_without_end():
    hosts = Hosts(3)
    for number in range(3):
        hosts.start(number, counting(9))
    await at_step(hosts, 2)
    await hosts.kill(2)
    await asyncio.sleep(600)
    hosts.start(2, counting(9))
    assert await hosts.outcomes() == [9] * 3


@pytest.mark.parametrize("victim", [1, 2])
async def test_a_member_that_returns_over_a_half_open_link_hears_of_the_leader(victim, tmp_path):
    hosts = Hosts(3, tmp_path, latency=0.02)
    for number in range(3):
        hosts.start(number, counting(6))
    await at_step(hosts, 3)
    hosts.network.kill(hosts.nodes[victim].id, silently=True)
    await hosts.kill(victim)
    await asyncio.sleep(1)
    hosts.start(victim, counting(6))
    assert await hosts.outcomes(60) == [6] * 3


# -- the loss of a majority --------------------------------------------------------------------------------------------


@consenting
async def test_survivors_go_on_from_the_latest_state_and_never_follow_the_old_run_again(tmp_path):
    hosts = Hosts(7, tmp_path)
    for number in range(7):
        hosts.start(number, counting(99))
    await at_step(hosts, 2)
    await hosts.kill(4)  # the first of the survivors in the list has an older state
    await at_step(hosts, 5)
    await asyncio.sleep(0.5)
    for number in list(hosts.tasks):
        await hosts.kill(number)
    hosts.start(6, counting(7))
    await asyncio.sleep(10)
    assert "gone=" in str(hosts.nodes[6].waits())
    await hosts.kill(6)
    for number in (4, 5, 6):
        hosts.start(number, counting(7, by=10, linger=lambda number: 50), gone=hosts.addresses[:4])
    hosts.start(0, counting(7))
    await asyncio.sleep(45)
    assert "delete its folder" in str(hosts.nodes[0].waits())
    await hosts.kill(0)
    assert await hosts.outcomes() == [25] * 3
    for number in range(7):
        hosts.start(number, counting(8, by=100 if number >= 4 else 1), gone=hosts.addresses[:4] * (number == 5))
    assert await hosts.outcomes() == [8] * 4 + [125] * 3


@pytest.mark.smoke
@pytest.mark.parametrize("gone", [["host9"], ["host0"]])
async def test_gone_names_some_of_the_peers(gone):
    (error,) = await Hosts(1, gone=gone).run(counting(1))
    assert isinstance(error, ConfigError) and str(error).startswith("gone has")
