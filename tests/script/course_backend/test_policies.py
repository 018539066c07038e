"""Each rule of a policy, in each place, for an update and for a pooled call. A wiretap decides what has left.

Only the site `GUARDED` has the policy, so no other node keeps a rule for it. All sites consent to being left out, so
that only the rule of the row can hold a value back. test_absences.py has the rows without that consent.
"""

import asyncio
import dataclasses
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError, P2pflError, PolicyError
from p2pfl.link.memory.link import MemoryLink
from p2pfl.rounds.secure.masked_client import PledgedTrainer
from p2pfl.rounds.secure.neighbourhood import JoinSum
from p2pfl.sim.loop import run_virtual
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.masked.messages import Masked, Seeds
from p2pfl.text import toml_value
from p2pfl.wire.codec import decode, unpack
from tests.script.course_backend.users_nodes import OnUsersNodes, host_index, new_group, on_users_nodes, run_sites
from tests.studies.kit import in_memory
from tests.studies.scripts.in_process import run_scripts_as_tasks
from tests.studies.scripts.kit import APPROVED, list_script

pytestmark = pytest.mark.slow
GUARDED = 1
PATIENCE_SECONDS = 40  # a refused sum is tried several times by then
TOPOLOGIES = {
    "peers": {"nodes": 5},
    "star": {"nodes": 5, "topology.family": "star"},
    "hierarchy": {"nodes": 10, "topology.family": "hierarchy"},
    "gossip": {"nodes": 5, "topology.family": "full"},
    "job": {"nodes": 5},
}
PLACES = [*TOPOLOGIES, on_users_nodes("star"), on_users_nodes("gossip")]
KINDS = ("update", "pooled")
SECURE = {"require": "secure-sum"}


class Case(NamedTuple):
    """The weights are those of the first sites. All further ones have the last of them."""

    policy: dict
    weights: tuple = (100,)
    is_masked: bool = True
    is_weighed: bool = True
    """If not, gossip has no pooled call for the weights, so only the sums of its neighbourhoods judge them."""
    consents: bool = True


BREACHES = {
    "secure-sum without masks": Case(SECURE, is_masked=False),
    "secure-sum among weights of 0": Case(SECURE, (100, 100, 0)),
    "unequal_sums with a giant": Case(SECURE, (100, 10_000, 100)),
    "unequal_sums among tiny weights": Case(SECURE, (100, 100, 1e-6)),
    "min_cohort": Case({"min_cohort": 11}),
    "min_cohort among weights of 0": Case({"min_cohort": 4}, (100, 100, 100, 0), is_weighed=False),
    "min_threshold": Case({"min_threshold": 0.99}),
    "min_rows": Case({"min_rows": 10}, (5,)),
    "all-sites": Case({"require": "all-sites"}, (100, 100, 100, 100, 0)),
    "noise": Case({"require": "noise"}),
    "epsilon_max": Case({"epsilon_max": 8.0}),
    "example_epsilon_max": Case({"example_epsilon_max": 8.0}),
    "columns": Case({"columns": ("age",)}),
    "person": Case({"person": "id"}),
}
KEPT = {
    "no policy, no masks": Case({}, is_masked=False),
    "secure-sum": Case({**SECURE, "min_rows": 10, "min_cohort": 4}, (100, 400, 50, 100)),
    "unequal_sums": Case({**SECURE, "unequal_sums": True}, (100, 10_000, 100)),
}


def value_of(index):
    """Each site has entries of its own, so a mean shows exactly who is in it."""
    value = np.zeros((10, 8), np.float32)
    value[index] = np.random.default_rng(index).uniform(1, 2, 8)
    return value


class Tap:
    """Reads all packets, and finds the sums whose masks come off."""

    def __init__(self, monkeypatch, *, taps_neighbourhoods):
        self.has_plain_value = False
        self.unmasked = defaultdict(set)  # by session, or by the receiver of a neighbourhood: the ids in that sum
        self.asks_for_a_neighbourhood = set()
        self.error = None  # that the script of the guarded site has got
        self.guarded_id = None
        self.ids_with_weight = set()
        self.guarded_is_in_a_result = False
        self._taps_neighbourhoods = taps_neighbourhoods
        send = MemoryLink.send

        def tapped(link, packet):
            self._read(link, packet)
            send(link, packet)

        monkeypatch.setattr(MemoryLink, "send", tapped)

    def _read(self, link, packet):
        secret = value_of(GUARDED)[GUARDED].tobytes()
        self.has_plain_value |= any(secret in bytes(each) for each in packet.buffers)
        content = unpack(packet)[2]
        tag = getattr(content, "tag", None)
        if tag == JoinSum.tag:
            self.asks_for_a_neighbourhood.add(link.local)
        elif self._taps_neighbourhoods and tag == Masked.tag:
            self.unmasked[link.remote].add(link.local)
        elif not self._taps_neighbourhoods and tag == Seeds.tag:
            seeds = decode(Seeds, content)
            self.unmasked[seeds.session].update(seeds.own)

    @property
    def sums_with_guarded(self):
        return [ids for ids in self.unmasked.values() if self.guarded_id in ids]

    @property
    def has_left(self):
        return self.has_plain_value or bool(self.sums_with_guarded)


async def results_of(group, kind, weight, times):
    if kind == "pooled":
        for _ in range(times):
            yield await group.average(value_of(group.index), weight)
        raise TimeoutError  # a course would go on to need a loop
    async for round in group.rounds(np.zeros((10, 8), np.float32), times):
        round.state = round.state + value_of(group.index)
        await round.average(weight)
        yield round.state


def settings_of(topology, case):
    settings = {"train_seconds": 1, **TOPOLOGIES[topology]}
    if topology == "gossip" and not case.is_weighed:
        settings["course.weights"] = "equal"
    if isinstance(topology, OnUsersNodes):  # A simulated server learns this from its sites.
        settings["unmasked"] = not case.is_masked
    return settings


def tapped(topology, kind, case, monkeypatch, times=1):
    """Give each site's value so many times, and return the tap."""
    tap = Tap(monkeypatch, taps_neighbourhoods=(topology, kind) == ("gossip", "update"))

    async def site(is_guarded, policy=None):
        options = {"policy": policy, "masked": case.is_masked, "may_be_left_out": case.consents}
        try:
            async with asyncio.timeout(PATIENCE_SECONDS), new_group(**options) as group:
                if is_guarded:
                    tap.guarded_id = group.node.id
                weight = case.weights[min(group.index, len(case.weights) - 1)]
                if weight:
                    tap.ids_with_weight.add(group.node.id)
                async for result in results_of(group, kind, weight, times):
                    tap.guarded_is_in_a_result |= not is_guarded and result[GUARDED].min() > 1e-3
        except (P2pflError, TimeoutError) as error:
            if is_guarded:
                tap.error = error

    async def placed_site():
        is_guarded = host_index() == GUARDED
        await site(is_guarded, p2pfl.Policy(**case.policy) if is_guarded else None)

    if topology == "job":
        run_scripts_as_tasks(monkeypatch, lambda name: site(name == f"site{GUARDED}"))
        with tempfile.TemporaryDirectory() as home:
            run_virtual(as_job(Path(home), case.policy))
        return tap
    run_sites(topology, placed_site, settings_of(topology, case))
    return tap


async def as_job(home, policy):
    """The guarded site has its rules only in policy.toml. Without a file, a job has min_rows = 10."""
    names = [f"site{index}" for index in range(TOPOLOGIES["job"]["nodes"])]
    for index, name in enumerate(names):
        list_script(home / name, f"{APPROVED}\npartners = {names}")
        rules = {"min_rows": 1, "may_be_left_out": True, **(policy if index == GUARDED else {})}
        (home / name / "policy.toml").write_text("\n".join(f"{rule} = {toml_value(rules[rule])}" for rule in rules))
    try:
        async with in_memory(home, dict.fromkeys((*names, "anna"))) as sites:
            await sites["anna"].submit_script("fit", [])
            await asyncio.sleep(PATIENCE_SECONDS + 10)
    except ConfigError as error:  # the service has not started
        assert any(rule in str(error) for rule in policy)


@pytest.mark.parametrize("rule", BREACHES)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("topology", PLACES)
def test_no_value_leaves_against_a_rule(topology, kind, rule, monkeypatch):
    tap = tapped(topology, kind, BREACHES[rule], monkeypatch)
    assert not tap.has_left and not tap.guarded_is_in_a_result
    if rule.startswith("unequal_sums"):
        assert isinstance(tap.error, PolicyError) and tap.error.rules == ("unequal_sums",)


def test_in_gossip_a_giant_is_refused_before_its_change_enters_its_own_model(monkeypatch):
    tap = tapped("gossip", "update", BREACHES["unequal_sums with a giant"], monkeypatch)
    assert tap.asks_for_a_neighbourhood and tap.guarded_id not in tap.asks_for_a_neighbourhood


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("topology", ["star", "gossip"])
def test_without_a_policy_a_giant_stops(topology, kind, monkeypatch):
    tap = tapped(topology, kind, Case({}, (100, 100_000, 100)), monkeypatch)
    assert not tap.has_left and tap.error.rules == ("unequal_sums",)


@pytest.mark.pairings
@pytest.mark.parametrize("rule", ["min_cohort among weights of 0", "unequal_sums among tiny weights", "min_rows"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("topology", PLACES)
def test_the_same_value_leaves_without_the_rule(topology, kind, rule, monkeypatch):
    assert tapped(topology, kind, BREACHES[rule]._replace(policy={}), monkeypatch).has_left


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("topology", PLACES)
def test_without_a_policy_the_weight_0_hides_nobody_either(topology, kind, monkeypatch):
    tap = tapped(topology, kind, Case({}, (100, 100, 0), is_weighed=False), monkeypatch)
    assert all(len(ids & tap.ids_with_weight) > 1 for ids in tap.sums_with_guarded)
    assert bool(tap.sums_with_guarded) == ((topology, kind) == ("gossip", "update"))  # for those that have not trained


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("topology", PLACES)
def test_a_site_is_in_no_more_sums_than_its_hour_allows(topology, kind, monkeypatch):
    tap = tapped(topology, kind, Case({"sessions_per_hour": 2}, is_weighed=False), monkeypatch, times=3)
    assert len(tap.sums_with_guarded) == 2


@pytest.mark.parametrize("kind", KINDS)
def test_without_consent_a_site_of_the_weight_0_is_refused(kind, monkeypatch):
    weights = tuple(0 if index == GUARDED else 100 for index in range(5))
    tap = tapped("star", kind, Case({}, weights, consents=False), monkeypatch)
    if kind == "pooled":  # In a loop, it repeats its round instead.
        assert isinstance(tap.error, PolicyError) and tap.error.rules == ("may_be_left_out",)
    assert not tap.unmasked


def test_a_sum_is_not_unmasked_after_the_loss_of_the_weight_that_hid_a_site(monkeypatch):
    dropped = []

    async def without_two_giants(self, peer, masked, take=MaskedSum._take_words):
        if self.seats[peer.id] in (1, 3):
            dropped.append(peer)
        else:
            await take(self, peer, masked)

    monkeypatch.setattr(MaskedSum, "_take_words", without_two_giants)
    monkeypatch.setitem(TOPOLOGIES, "star", {"nodes": 7, "topology.family": "star"})
    tap = tapped("star", "update", Case(SECURE, (10_000, 10_000, 10_000, 10)), monkeypatch)
    assert dropped and not tap.has_left


def test_the_root_of_a_hierarchy_is_no_member_of_a_sum(monkeypatch):
    admitted = []

    async def noting(self, server, round, floors_with=PledgedTrainer._floors_with):
        floors = await floors_with(self, server, round)
        admitted.append([floors.admits(each) for each in (server.node.at(0).id, server.id, "another site")])
        return floors

    monkeypatch.setattr(PledgedTrainer, "_floors_with", noting)
    tapped("hierarchy", "update", Case({}), monkeypatch)
    assert admitted and all(each == [False, False, True] for each in admitted)


def test_the_table_has_each_rule_that_forbids_something():
    only_allow = {
        "accept",
        "single_rows",
        "values",
        "code",
        "seeds",
        "unequal_sums",
        "site_statistics",
        "epsilon_delta",
    }
    only_allow |= {"may_be_left_out", "accept", "unmasked"}
    in_table = {name for case in BREACHES.values() for name in case.policy} | {"sessions_per_hour"}
    assert {rule.name for rule in dataclasses.fields(p2pfl.Policy)} == in_table | only_allow


@pytest.mark.parametrize("rule", KEPT)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("topology", PLACES)
def test_a_value_leaves_if_the_rules_are_kept(topology, kind, rule, monkeypatch):
    case = KEPT[rule]
    tap = tapped(topology, kind, case, monkeypatch)
    assert tap.has_left and tap.guarded_is_in_a_result
    assert tap.has_plain_value != case.is_masked
