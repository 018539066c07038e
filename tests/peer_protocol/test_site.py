"""A member's policy and folder, and a node of the user's own, on virtual time."""

import asyncio
import dataclasses
import json
import os

import numpy as np
import pytest

from p2pfl import ConfigError, Group, MemoryNetwork, Node, Policy, PolicyError, Reveals, UserError
from p2pfl.node.events import Note
from tests.peer_protocol.members import Hosts, consenting

pytestmark = pytest.mark.slow
REFUSED = [
    ({"require": "noise"}, {}, 'require = "noise"'),
    ({"epsilon_max": 8.0}, {}, "epsilon_max"),
    ({"example_epsilon_max": 8.0}, {}, "example_epsilon_max"),
    ({"columns": ("age",)}, {}, "columns"),
    ({"person": "id"}, {}, "person"),
    ({"require": "secure-sum"}, {"masked": False}, 'require = "secure-sum"'),
    ({"min_cohort": 3}, {"masked": False}, "min_cohort"),
    ({"min_threshold": 0.6}, {"masked": False}, "min_threshold"),
    ({"sessions_per_hour": 5}, {"masked": False}, "sessions_per_hour"),
    ({"sessions_per_hour": 5}, {}, "sessions_per_hour"),  # without a folder
]


async def add_one(group, number):
    return await group.sum(1)


async def enter(*node, **options):
    async with asyncio.timeout(100), Group(*node, **options):
        pass


@pytest.mark.smoke
@pytest.mark.parametrize(("rules", "options", "named"), REFUSED)
async def test_a_rule_that_the_group_cannot_keep_is_refused(rules, options, named):
    (refused,) = await Hosts(1, policy=Policy(**rules), **options).run(add_one)
    assert isinstance(refused, PolicyError) and f"has {named}," in str(refused)


def test_every_rule_of_a_policy_has_been_considered():
    only_allow = {
        "accept",
        "single_rows",
        "values",
        "code",
        "seeds",
        "unequal_sums",
        "site_statistics",
        "unmasked",
        "epsilon_delta",
    }
    refused = {name for rules, _, _ in REFUSED for name in rules}
    assert {rule.name for rule in dataclasses.fields(Policy)} == {*refused, *only_allow, "min_rows", "may_be_left_out"}


@pytest.mark.parametrize("name", ["policy.toml", "mine.toml"])
async def test_a_policy_file_binds_and_its_min_rows_is_a_note(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).write_text('require = "secure-sum"')
    policy = None if name == "policy.toml" else name
    (refused,) = await Hosts(1, masked=False, policy=policy).run(add_one)
    assert isinstance(refused, PolicyError)
    hosts = Hosts(4, policy=policy)
    assert await hosts.run(add_one) == [4] * 4
    assert [isinstance(each, Note) and "min_rows" in each.sentence for each in hosts.troubles] == [True] * 4


async def test_a_weight_stands_for_the_rows():
    async def pool(group, number):
        assert await group.average(2.5, weight=10) == 2.5
        return await group.average(1.0, weight=9)

    hosts = Hosts(3, policy=Policy(min_rows=10))
    assert [each.rules for each in await hosts.run(pool)] == [("min_rows",)] * 3
    assert not hosts.told(Note)


@pytest.mark.parametrize("policy", ["missing.toml", {"min_cohort": 5}])
async def test_a_policy_that_cannot_be_read_is_refused(policy):
    (refused,) = await Hosts(1, masked=False, policy=policy).run(add_one)
    assert isinstance(refused, ConfigError) and "policy" in str(refused)


@consenting
async def test_a_member_stays_out_of_sums_whose_threshold_is_too_low_for_it():
    hosts = Hosts(5)
    for number in range(5):
        hosts.start(
            number, lambda group, n: group.sum(10**n), policy=Policy(min_threshold=0.9) if number == 2 else None
        )
    assert await hosts.outcomes() == [11011] * 5


@consenting
async def test_sessions_per_hour_counts_over_restarts(tmp_path):
    async def program(group, number):
        await group.average(1.0, weight=1)  # after the restart, it gives the last result
        return await group.average(1.0, weight=1)

    hosts = Hosts(5, tmp_path)
    outcomes = []
    for _ in range(2):
        for number in range(5):
            hosts.start(number, program, policy=Policy(sessions_per_hour=2) if number == 1 else None)
        outcomes.append(await hosts.outcomes())
    assert outcomes[0] == [1.0] * 5
    assert isinstance(outcomes[1].pop(1), PolicyError) and outcomes[1] == [1.0] * 4


@pytest.mark.parametrize("masked", [True, False])
async def test_sent_jsonl_has_what_has_left(masked, tmp_path):
    async def program(group, number):
        await group.average(np.ones(1000), weight=1)
        await group.average(np.full(1000, 2.0), weight=1)
        return None if group.is_leader else f"host{[node.id for node in hosts.nodes.values()].index(group.leader)}"

    hosts = Hosts(3, tmp_path, masked=masked)
    number, leader = next(each for each in enumerate(await hosts.run(program)) if each[1])
    lines = map(json.loads, (tmp_path / str(number) / "sent.jsonl").read_text().splitlines())
    updates = [line for line in lines if line["what"] in (Reveals.UPDATE.value, Reveals.MASKED_UPDATE.value)]
    what = (Reveals.MASKED_UPDATE if masked else Reveals.UPDATE).value
    assert [(line["round"], line["what"], line["to"]) for line in updates] == [(1, what, [leader]), (2, what, [leader])]
    assert all(line["bytes"] >= 8000 for line in updates)


async def test_two_members_cannot_share_a_folder(tmp_path):
    async def program(group, number):
        with pytest.raises(ConfigError, match=r"folder: .* is in use by a running site"):
            await enter(peers=":1", folder=tmp_path / "0")
        return await group.sum(1)

    assert await Hosts(1, tmp_path, masked=False).run(program) == [1]


async def test_the_identity_of_a_running_node_is_not_taken(tmp_path):
    from p2pfl.host.link_options import own_identity

    with own_identity(tmp_path / "identity.key")[1], pytest.raises(ConfigError, match="in use by a running node"):
        await enter(peers=":1", folder=tmp_path)


@pytest.mark.parametrize("name", ["kept-held-1.safetensors", "sent.jsonl", "sent-earlier", "notes.txt"])
async def test_other_files_in_the_folder_stay_as_they_are(name, tmp_path):
    (folder := tmp_path / "0").mkdir()
    (folder / name).write_text("mine")
    (outcome,) = await Hosts(1, tmp_path, masked=False).run(add_one)
    assert outcome == 1 if name == "notes.txt" else isinstance(outcome, ConfigError) and name in str(outcome)
    assert (folder / name).read_text() == "mine"


@pytest.mark.smoke
async def test_a_file_is_no_folder(tmp_path):
    (tmp_path / "state").touch()
    with pytest.raises(ConfigError, match=r"folder: .* cannot be written"):
        await enter(peers=":1", folder=tmp_path / "state")


@pytest.mark.smoke
async def test_a_node_of_your_own_must_be_running_and_free():
    node = Node(transport=MemoryNetwork().transport(), listen="a")
    with pytest.raises(UserError, match="node is not running"):
        await enter(node, peers="a")
    async with node:
        with pytest.raises(ConfigError, match="leave them out"):
            await enter(node, peers="a", listen="a")
        async with Group(node, peers="a", masked=False):
            with pytest.raises(ConfigError, match="another group"):
                await enter(node, peers="a")
    with pytest.raises(UserError, match="node is not running"):
        await enter(node, peers="a")
    with pytest.raises(ConfigError, match="not a Node"):
        await enter(["a", "b", "c"], peers="a")


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({}, "peers is empty"),
        ({"peers": 7700}, "peers is 7700"),
        ({"peers": ["127.0.0.1:1", "nowhere"]}, "the port is missing"),
        ({"peers": "a.invalid:1"}, "network_key is missing"),
        ({"peers": ":1", "listen": "0.0.0.0:1"}, "network_key is missing"),
        ({"peers": ":1", "network_key": "absent.key"}, "absent.key does not exist; make it once with `p2pfl key"),
        ({"peers": ":1", "network_key": "5ec2e7ab" * 8}, "neither a path nor an invitation"),
        ({"network_key": "p2pfl1" + "secret" * 20}, "the invitation is"),
    ],
)
async def test_bad_arguments_get_one_sentence_without_a_secret(options, said, tmp_path):
    with pytest.raises(UserError, match=said) as raised:
        await enter(folder=tmp_path / "state", **options)
    assert "5ec2e7" not in str(raised.value) and "secret" not in str(raised.value)
    assert not (tmp_path / "state").exists()


async def test_a_step_takes_four_syncs_and_writes_no_result_of_another_kind(tmp_path, monkeypatch):
    model, synced, sizes = np.ones(20_000, np.float32), [], []

    def fsync(descriptor):
        found = os.fstat(descriptor)
        if any(os.path.samestat(found, path.stat()) for path in (tmp_path / "1", *(tmp_path / "1").glob("kept-*"))):
            sizes.append(found.st_size)

    async def program(group, number):
        await group.average(model * number, weight=1)
        await asyncio.sleep(5)  # until the members' addresses are stored
        for step in range(6):
            await group.sum(step)
            if number == 1:
                synced.append(len(sizes))

    monkeypatch.setattr(os, "fsync", fsync)
    assert await Hosts(3, tmp_path, latency=0.01).run(program) == [None] * 3
    assert 0 < synced[-1] - synced[-3] <= 2 * 4
    assert max(sizes[synced[0] :]) < model.nbytes
