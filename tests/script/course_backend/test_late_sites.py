"""Every site names a late one, and `p2pfl leave-out` ends the wait for it at once."""

import asyncio
import math
from collections import defaultdict

import pytest

from p2pfl.cli.leave_out import leave_out_command
from p2pfl.host.monitoring.status import NodeStatus, Phrase
from p2pfl.node.events import Waiting
from p2pfl.peer_protocol.status.site_wait import add_absences
from p2pfl.sums.absences.late_sites import late_sites_of
from p2pfl.sums.absences.notices import SiteAwaited
from tests.script.course_backend import users_nodes
from tests.script.course_backend.test_absences import OTHERS, Operated, now, sites_by_round
from tests.script.course_backend.test_contract import Script
from tests.script.course_backend.users_nodes import OnUsersNodes, host_index
from tests.script.simulation.test_scripts import outage
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
ALL = {0, 1, 2, 3}
AT_ONCE_SECONDS = 8  # the command, the leader and the sites each look once, and then a sum is made
COLUMNS = [("peers", False), ("peers", True), ("star", False), ("star", True), ("plain-star", False), ("ring", False)]
everywhere = pytest.mark.parametrize(("topology", "consents"), COLUMNS)


@pytest.fixture(autouse=True)
def short_stalls(monkeypatch):
    monkeypatch.setattr(users_nodes, "_STALL_SECONDS", 400)
    monkeypatch.setattr(users_nodes, "_PARTING_SECONDS", 60)


class Hanging(Operated):
    """`delays`: the further seconds that the victim takes, by place. `commands`: when which sites leave it out."""

    def __init__(self, topology, folder, delays, commands, victim=3, patience=math.inf, **options):
        Script.__init__(self, OnUsersNodes(topology), patience=patience, **options)
        self.folder, self.delays, self.commands, self.victim = folder, delays, dict(commands), victim
        self.orders, self.errors, self.events = [], {}, defaultdict(list)
        self.nodes, self.ends, self.statuses = {}, {}, {}

    async def site(self):
        while self.commands:
            time, indexes = self.commands.popitem()
            for index in indexes:
                asyncio.get_running_loop().call_at(time, self.type_command, index)
        return await super().site()

    def type_command(self, index):
        if index in self.nodes and late_sites_of(self.nodes[index]):
            self.statuses[index] = status = blank_status()
            add_absences(status, self.nodes[index])
        leave_out_command([str(self.state(index)), f"site-{self.victim}"])

    async def delay(self, place):
        if host_index() == self.victim:
            await asyncio.sleep(self.delays.get(place, 0))

    async def train(self, group, round):
        await super().train(group, round)
        await self.delay(("training", round.number))

    async def call(self, group, key, number):
        self.nodes[group.index] = group.node
        await self.delay(("call", key))
        await super().call(group, key, number)
        if key == "before":
            await self.delay("loading")
        self.ends[group.index, key] = now()


def blank_status():
    return NodeStatus(time=0, name="site", id="", sentence=[Phrase("This node is training.")])


PLACES = {
    "training": (("training", 1), 1),
    "call": (("call", 1), 1),
    "first call": (("call", "before"), "before"),
    "loading": ("loading", 0),
}


@pytest.mark.parametrize("place", sweep(PLACES, ["training", "loading"]))
@everywhere
def test_all_name_a_hung_site_and_go_on_once_each_has_left_it_out(topology, consents, place, tmp_path):
    hang, key = PLACES[place]
    script = Hanging(topology, tmp_path, {hang: 1e6}, {100: [0, 1], 120: [2]}, consents=consents)
    script.run()
    assert not script.errors and script.pooled(key) == script.pooled(2) == OTHERS
    training = 10 * (place == "loading")
    assert 120 < script.ends[0, key] < 120 + AT_ONCE_SECONDS + training
    assert script.ends[0, 2] < 120 + 3 * (10 + AT_ONCE_SECONDS)  # no later round waits for it again
    for index in OTHERS:
        assert max(wait.seconds for _, wait in script.told(index, Waiting) if "site-3" in wait.what) > 30
        status = script.statuses[index]
        assert [phrase.text for phrase in status.sentence if phrase.urgent] == ["site-3"]
        assert "site-3 has been late for" in status.detail
        assert [row.command for row in status.troubles] == [f"p2pfl leave-out {script.state(index)} site-3"]


@pytest.mark.parametrize("topology", ["peers", "ring"])
@pytest.mark.parametrize("victim", [0, 1])
def test_the_hung_site_may_be_the_one_that_leads(topology, victim, tmp_path):
    others = ALL - {victim}
    script = Hanging(topology, tmp_path, {("training", 1): 1e6}, {60: others}, victim, patience=0)
    script.run()
    assert script.pooled(1) == others and 60 < script.ends[2, 1] < 60 + AT_ONCE_SECONDS


def test_a_star_takes_its_first_weights_from_the_first_site_that_is_not_left_out(tmp_path):
    script = Hanging("star", tmp_path, {"loading": 1e6}, {60: {1, 2, 3}}, victim=0, rounds=1)
    assert sites_by_round(script.run()[1]) == [{1, 2, 3}]


@pytest.mark.parametrize("consents", [False, True])
def test_a_peer_that_was_away_names_the_site_until_its_own_operator_has_left_it_out(consents, tmp_path):
    trace = outage(tmp_path, "2,16,0", "2,100,1")
    script = Hanging("peers", tmp_path, {("training", 1): 1e6}, {60: [0, 1], 150: [2]}, consents=consents, **trace)
    script.patience = 0
    script.run()
    assert "site-3 has been late for" in script.statuses[2].detail
    assert script.pooled(1) == OTHERS and 150 < script.ends[0, 1] < 150 + 2 * AT_ONCE_SECONDS


@pytest.mark.parametrize("death", [0.001, 15], ids=["it never comes", "it dies"])
@everywhere
def test_the_command_overrides_any_patience_with_an_absent_site(topology, consents, death, tmp_path):
    trace = outage(tmp_path, f"3,{death},0")
    script = Hanging(topology, tmp_path, {}, {120: OTHERS}, consents=consents, **trace)
    script.run()
    assert script.pooled(2) == OTHERS and 120 < script.ends[0, 2] < 120 + 3 * (10 + AT_ONCE_SECONDS)


@pytest.mark.parametrize("topology", ["peers", "star"])
def test_a_site_that_returns_is_waited_for_again_until_the_command_is_repeated(topology, tmp_path):
    delays = {("training", 0): 55, ("training", 6): 20, ("training", 7): 1e6}
    script = Hanging(topology, tmp_path, delays, {50: OTHERS, 250: OTHERS}, rounds=8)
    rounds = sites_by_round(script.run()[0])
    assert (rounds[0], rounds[6], rounds[7]) == (OTHERS, ALL, OTHERS)
    assert 250 < script.ends[0, 7] < 250 + AT_ONCE_SECONDS


@pytest.mark.parametrize("is_dead", [False, True])
def test_after_a_restart_of_the_server_only_a_site_that_has_had_time_to_dial_is_to_be_left_out(is_dead, tmp_path):
    trace = outage(tmp_path, "server,15,0", "server,200,1", *["3,100,0", "3,300,1"] * is_dead)
    script = Hanging("star", tmp_path, {}, {}, patience=0, **trace)
    assert sites_by_round(script.run()[0]) == [ALL] * 3
    named = {name for index in ALL for _, event in script.told(index, SiteAwaited) for name in event.sites}
    assert named == ({"site-3"} if is_dead else set())
