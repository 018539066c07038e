"""A group refuses a script's mistakes, and states and requests that no honest member sends."""

import asyncio
import errno
import random
from collections import namedtuple
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from p2pfl import ConfigError, Group, InvalidTree, Policy
from p2pfl.consensus.replica import Derivation
from p2pfl.consensus.snapshots import RoundStep, Snapshot
from p2pfl.errors import AggregationAborted, ImpossibleValue, JournalError, PolicyError, RemoteProtocolError, UserError
from p2pfl.host.launched import Launched
from p2pfl.journal.state import parse
from p2pfl.peer_protocol.calls.byte_arrays import ByteArrays
from p2pfl.peer_protocol.calls.call import CallVector
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.identity import MAX_NAME, CallId
from p2pfl.peer_protocol.calls.results import MAX_REASON, GroupState, LoopTerms, LostSum
from p2pfl.peer_protocol.calls.steps import StepLeader
from p2pfl.peer_protocol.member import stored_runs
from p2pfl.peer_protocol.member.older_models import OlderModel
from p2pfl.peer_protocol.member.own_node import GroupNetwork
from p2pfl.peer_protocol.member.site_rules import checked_policy
from p2pfl.script.blocking import LoopThread
from p2pfl.script.local.objects import LocalObjects
from p2pfl.script.peer_backend.entry import GroupEntry
from p2pfl.script.peer_backend.loop_calls import committed_model
from p2pfl.script.places.placing import placed
from p2pfl.script.places.simulated import SIMULATING, refuse_in_simulation
from p2pfl.script.ranks.calls import RankCalls
from p2pfl.script.ranks.entry import RankEntry, RankZeroNode
from p2pfl.script.ranks.rounds import RankRounds
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.wire.tensor import TensorSpec
from tests.peer_protocol.members import Hosts
from tests.peer_protocol.test_group_checks import loop_state
from tests.releases.kit import p2pfl

pytestmark = pytest.mark.usefixtures("one_thread")

Point = namedtuple("Point", "x y")


# -- what peers send ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "make",
    [
        lambda: CallId("sum", name="n" * (MAX_NAME + 1)),
        lambda: CallId("sum", layout="../digest"),
        lambda: CallId("average", bits=3),
        lambda: CallId("sum", is_overlapped=True),
        lambda: LoopTerms(1.0, (), ""),
        lambda: LostSum("session", None, "r" * (MAX_REASON + 1)),
    ],
    ids=["name", "layout", "bits", "overlap", "momentum", "reason"],
)
def test_impossible_values_are_refused(make):
    with pytest.raises(ImpossibleValue):
        make()


@pytest.mark.parametrize("fault", ["key", "layout", "velocity"])
def test_a_state_whose_parts_do_not_fit_is_refused(fault):
    state = loop_state(content=np.zeros(TreeLayout((TensorSpec("w", "f32", (1,)),)).nbytes, np.uint8)).held()
    key = state["kinds"]
    GroupState.of(state)
    change = {
        "key": {"kinds": "other", "facts/other": state[f"facts/{key}"], "layout/other": state[f"layout/{key}"]},
        "layout": {"params": np.zeros(5, np.uint8)},
        "velocity": {f"velocity/{key}": np.zeros(5, np.uint8)},
    }[fault]
    with pytest.raises(RemoteProtocolError) as raised:
        GroupState.of({**state, **change})
    assert fault in str(raised.value.__cause__)


async def test_a_step_must_begin_at_the_committed_state():
    base, proposal = (Snapshot.of(ByteArrays(), state.held()) for state in (GroupState(), loop_state()))
    step = RoundStep("another state", 0, proposal.manifest.tensors["params"], count=1, num_examples=0, clients=1)
    proposed = SimpleNamespace(base=base, snapshot=proposal, derivation=Derivation(step=step))
    assert await Commits.wrong_in(None, proposed, None) == ["the state before it"]


@pytest.mark.parametrize(("dtype", "shape"), [("f32", (1,)), ("u8", (2, 2))])
def test_a_state_has_only_flat_bytes(dtype, shape):
    with pytest.raises(RemoteProtocolError, match="flat bytes"):
        ByteArrays().made(np.zeros(4, np.uint8), dtype, shape)


async def test_a_member_that_has_not_measured_encodes_nothing():
    vector = CallVector(None, Mock(), Mock(), None, None, b"", Mock())
    with pytest.raises(AggregationAborted, match="without this site"):
        await vector.encoding(b"ranges")


async def test_a_leader_without_the_last_state_makes_no_step():
    leader = Mock(_commits=Mock(is_current=False, catch_up=AsyncMock()), _consensus=Mock(pending=None))
    with pytest.raises(JournalError, match="no linked node has the state"):
        await StepLeader._lead_term(leader, 2)


def test_a_loop_that_the_group_has_forgotten_has_no_model():
    with pytest.raises(UserError, match="run="):
        committed_model(Mock(state=GroupState()), stage=1)


# -- a script's mistakes -----------------------------------------------------------------------------------------------


async def alone(program):
    (outcome,) = await Hosts(1, masked=False).run(program)
    if isinstance(outcome, BaseException):
        raise outcome


@pytest.mark.slow
async def test_a_group_is_entered_once():
    with pytest.raises(UserError, match="only once"):
        await alone(lambda group, number: group.__aenter__())


async def test_a_group_on_a_node_of_the_script_has_no_invitation():
    async def program(group, number):
        group.invitation()

    with pytest.raises(UserError, match="does not know its key"):
        await alone(program)


@pytest.mark.parametrize("has_loop", [False, True])
async def test_finish_needs_a_loop_that_has_begun(has_loop):
    async def program(group, number):
        await (group.rounds(np.zeros(2), 1) if has_loop else group).finish()

    with pytest.raises(UserError, match="none has begun"):
        await alone(program)


async def test_a_loop_is_entered_by_one_task():
    async def program(group, number):
        rounds = aiter(group.rounds(np.zeros(2), 1))
        first = asyncio.create_task(anext(rounds))
        await asyncio.sleep(0)
        try:
            await anext(rounds)
        finally:
            await first

    with pytest.raises(UserError, match="in one task"):
        await alone(program)


async def test_a_loop_that_another_task_has_ended_while_it_opened_gives_no_round():
    async def program(group, number):
        rounds = aiter(group.rounds(np.zeros(2), 1))
        first = asyncio.create_task(anext(rounds))
        await asyncio.sleep(0)
        with pytest.raises(UserError, match="is being entered"):
            await anext(rounds)
        await first

    with pytest.raises(UserError, match="another task has ended this loop"):
        await alone(program)


async def test_a_loop_runs_once():
    async def program(group, number):
        rounds = group.rounds(np.zeros(2), 1)
        for _ in range(2):
            async for round in rounds:
                await round.average()

    with pytest.raises(UserError, match="has ended"):
        await alone(program)


async def test_overlap_is_a_switch():
    async def program(group, number):
        group.rounds(np.zeros(2), 1, overlap="yes")

    with pytest.raises(ConfigError, match="overlap is"):
        await alone(program)


@pytest.mark.smoke
async def test_a_loop_that_was_left_ends_the_wait_for_its_pending_mean():
    async def program(group, number):
        rounds = aiter(group.rounds(np.zeros(8), 4, overlap=True))
        if number:
            async for round in rounds:
                await round.average()
            return
        await (await anext(rounds)).average()
        second = await anext(rounds)
        averaging = asyncio.create_task(second.average())
        await asyncio.sleep(0.001)
        del rounds  # as `break` does
        with pytest.raises(UserError, match=r"during round\.average"):
            await averaging

    assert await Hosts(3, latency=0.1).run(program) == [None] * 3


def test_only_a_member_invites():
    entry = GroupEntry(Group(peers="host")._options)
    entry.site = SimpleNamespace(network=object())
    with pytest.raises(UserError, match="only a member"):
        entry.invitation()


async def test_a_module_needs_a_trainable_parameter():
    from torch import nn

    async def program(group, number):
        async for round in group.rounds(nn.Linear(1, 1).requires_grad_(False), 1):
            await round.average()

    with pytest.raises(InvalidTree, match="no trainable parameter"):
        await alone(program)


async def test_a_module_is_not_replaced():
    from torch import nn

    async def program(group, number):
        async for round in group.rounds(nn.Linear(1, 1), 1):
            round.state = nn.Linear(1, 1)

    with pytest.raises(InvalidTree, match=r"round\.state"):
        await alone(program)


def test_a_handler_cannot_block_the_thread_of_the_group():
    async def handler():
        thread.run(lambda: asyncio.sleep(0))

    thread = LoopThread()
    try:
        with pytest.raises(UserError, match="a handler cannot wait"):
            thread.run(handler)
    finally:
        thread.stop()


def test_what_cannot_be_simulated_is_named(monkeypatch):
    refuse_in_simulation("a relay")
    monkeypatch.setenv(SIMULATING, "1")
    with pytest.raises(UserError, match="a relay cannot be simulated"):
        refuse_in_simulation("a relay")


# -- options and folders -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "rule",
    [{"epsilon_max": 3.0}, {"columns": ("age",)}, {"min_cohort": 4}, {"sessions_per_hour": 5}],
    ids=lambda rule: next(iter(rule)),
)
def test_a_rule_that_the_group_cannot_keep_is_named(rule):
    with pytest.raises(PolicyError, match=f"the policy has {next(iter(rule))}"):
        checked_policy(Policy(**rule), is_masked="min_cohort" not in rule, has_folder=False)


def test_a_policy_is_no_dict():
    with pytest.raises(ConfigError, match="policy is"):
        checked_policy({"min_cohort": 4}, is_masked=True, has_folder=True)


def test_other_hosts_need_a_network_key():
    with pytest.raises(ConfigError, match="network_key is missing"):
        GroupNetwork.of(("north.invalid:7000",), (), None, ())


def test_an_invitation_needs_a_key_and_an_address(tmp_path):
    peers = ("127.0.0.1:7000",)
    with pytest.raises(ConfigError, match="pass network_key"):
        GroupNetwork.of(peers, (), None, ()).invitation_to("id", peers[0])
    assert p2pfl("key", str(tmp_path / "network.key")) == 0
    with pytest.raises(ConfigError, match="pass advertise"):
        GroupNetwork.of(peers, (), tmp_path / "network.key", ()).invitation_to("id", None)


def test_an_older_model_that_is_gone_is_refused(tmp_path):
    model = OlderModel(1, 3, "digest", tmp_path)
    with pytest.raises(JournalError, match="deleted"):
        model.content()


def test_an_older_model_must_be_the_one_that_its_name_says(tmp_path):
    model = OlderModel(1, 3, "digest", tmp_path)
    model.path.write_bytes(b"".join(LocalObjects([np.zeros(2)]).file({"arrays": {}})))
    with pytest.raises(JournalError, match="another model"):
        model.content()


def test_a_run_that_changes_at_each_reading_is_given_up(tmp_path, monkeypatch):
    def deleted(places):
        raise JournalError("the state has just been deleted")

    monkeypatch.setattr(stored_runs, "last_state", deleted)
    monkeypatch.setattr(stored_runs.StoredGroupRun, "_votes", lambda run: object())
    with pytest.raises(JournalError, match="changes faster"):
        stored_runs.StoredGroupRun(tmp_path, tmp_path).state()


async def test_a_folder_with_other_records_is_not_taken(tmp_path):
    (tmp_path / "0").mkdir()
    (tmp_path / "0" / "sent.jsonl").touch()
    (error,) = await Hosts(1, tmp_path, masked=False).run(lambda group, number: group.sum(1))
    assert isinstance(error, ConfigError) and "sent.jsonl" in str(error)


@pytest.mark.slow
async def test_a_run_stays_masked(tmp_path):
    hosts = Hosts(3, tmp_path)
    assert await hosts.run(lambda group, number: group.sum(1)) == [3] * 3
    with pytest.raises(ConfigError, match="masked is False"):
        await hosts.start(0, lambda group, number: group.sum(1), masked=False)


async def test_the_folder_of_a_run_must_be_writable(tmp_path, monkeypatch):
    def read_only(folder):
        raise OSError(errno.EROFS, "read-only")

    monkeypatch.setattr("p2pfl.peer_protocol.member.runs.check_writable", read_only)
    (error,) = await Hosts(1, tmp_path, masked=False).run(lambda group, number: group.sum(1))
    assert isinstance(error, ConfigError) and "cannot be written" in str(error)


async def test_launch_moves_no_node_of_the_script(monkeypatch):
    for name, value in Launched(0, 1, "hub").environment.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match="cannot move a node"):
        placed(Group(Hosts(1).node(0), peers="north.invalid:7000")._options)


@pytest.mark.slow
async def test_a_call_ends_when_its_group_is_left():
    calls = []

    async def program(group, number):
        if number == 0:
            calls.append(asyncio.create_task(group.sum(1)))
        await asyncio.sleep(1 if number == 0 else 5)

    await Hosts(3).run(program)
    with pytest.raises(UserError, match="was left during this call"):
        await calls[0]


@pytest.mark.parametrize(
    ("saved", "said"),
    [(random.Random(0), "an object with a state"), (Point(1, 2), "a named tuple")],
    ids=["object", "named tuple"],
)
def test_a_saved_object_needs_one_of_its_kind_in_the_script(saved, said):
    content = b"".join(LocalObjects([{"kept": saved}]).file({}))
    with pytest.raises(ConfigError, match=said):
        LocalObjects([{"kept": None}]).load(*parse(content), tensors=(), cure="delete it")


# -- the ranks of a site -----------------------------------------------------------------------------------------------


async def test_only_rank_0_has_the_node_and_the_invitation():
    with pytest.raises(AttributeError, match=r"group\.node\.peers"):
        _ = RankZeroNode("id", "name").peers
    entry = RankEntry(Group(peers="host")._options, SimpleNamespace(is_rank_zero=False), Mock())
    with pytest.raises(UserError, match="only rank 0"):
        entry.invitation()


async def test_a_rank_gets_the_reason_why_its_site_has_no_index():
    entry = RankEntry(Group(peers="host")._options, SimpleNamespace(is_rank_zero=False), Mock())
    entry._calls.facts = SimpleNamespace(place="this host is not in peers")
    with pytest.raises(ConfigError, match="not in peers"):
        _ = entry.index


async def test_a_rank_that_has_left_a_loop_makes_no_further_round():
    left = Mock(RankRounds, _has_left=True, _round=Mock(number=2))
    with pytest.raises(UserError, match="has ended"):
        await RankRounds.advance(left)
    with pytest.raises(UserError, match="round 3 is over"):
        await RankRounds._average(left, left._round, 1.0)


async def test_the_ranks_make_one_call_at_a_time():
    calls = RankCalls(SimpleNamespace(), None)
    first = asyncio.create_task(calls.together(lambda: asyncio.sleep(1, "result")))
    await asyncio.sleep(0)
    with pytest.raises(UserError, match="another call"):
        await calls.together(lambda: asyncio.sleep(1))
    assert await first == "result"
