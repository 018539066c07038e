"""Metrics, alerts, names and trackers tell an operator the same in every topology."""

import asyncio
import math
import re
import shlex
import threading
from contextlib import suppress
from importlib.machinery import ModuleSpec
from pathlib import Path

import numpy as np
import pytest
from prometheus_client.parser import text_string_to_metric_families

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.runs import tracker_processes
from p2pfl.host.monitoring import prometheus
from p2pfl.host.monitoring.monitor import NodeMonitor
from p2pfl.results.status_text import status_text
from p2pfl.script.simulation.wiring import signer_of
from p2pfl.sim.loop import run_virtual

pytestmark = pytest.mark.slow
everywhere = pytest.mark.parametrize("topology", ["peers", "star", "ring"])
NAMES = ["north", 'so"uth\\', "<b>east</b>", "west"]
LOSS = 'lo"ss {a}'
ROUND_SECONDS = 10
RULES = re.findall(
    r"alert: (\w+)\s+expr: (increase\()?(p2pfl_\w+)(?:\[15m\]\))? ([<>]) (\S+)",
    (Path(__file__).parents[3] / "examples" / "deploy" / "alerts.yml").read_text(encoding="utf-8"),
)
OF_THE_MACHINE = {"EventLoopBlocked", "DiskNearlyFull"}


class Sites:
    """Four named sites on virtual time, with a server if they form a star. The last one may be killed."""

    def __init__(self, topology, folder, monkeypatch, **options):
        self.topology = topology
        self.folder = folder
        self.options = {"topology": topology, "sites": len(NAMES), "masked": topology != "ring", **options}
        self.network = p2pfl.MemoryNetwork(seed=0, latency_ms=10)
        self.addresses = ["hub"] if topology == "star" else [f"host{index}" for index in range(len(NAMES))]
        self.monitors, self.groups, self.nodes, self.tasks = {}, {}, {}, {}
        self.count = 1000
        self.numbers = {LOSS: 0.5}
        self.train = lambda name, round: asyncio.sleep(ROUND_SECONDS, 1)
        made = NodeMonitor.__init__

        def noting(monitor, node, options, board, *more, **named):
            made(monitor, node, options, board, *more, **named)
            self.monitors[node.name] = monitor, board

        async def without_port(monitor):
            return monitor

        monkeypatch.setattr(NodeMonitor, "__init__", noting)
        monkeypatch.setattr(NodeMonitor, "__aenter__", without_port)

    def run(self, watch, names=NAMES):
        """Start these sites, and stop them all when `watch` returns."""

        async def watched():
            for name in ["hub"] * (self.topology == "star") + names:
                self.start(name)
                await asyncio.sleep(0.1)
            try:
                return await watch()
            finally:
                for name in [*self.tasks]:
                    await self.kill(name)

        return run_virtual(watched())

    def start(self, name):
        index = NAMES.index(name) if name in NAMES else -1
        transport = self.network.transport(signer=signer_of(0, index))
        self.nodes[name] = p2pfl.Node(transport=transport, listen=f"host{index}" if index >= 0 else name, name=name)
        self.tasks[name] = asyncio.create_task(self._live(name, self.folder / f"host{index}" / "state"))

    async def kill(self, name):
        task = self.tasks.pop(name)
        if task.cancel():
            self.network.kill(self.nodes[name].id)
            await asyncio.wait([task])
        if not task.cancelled():
            task.result()

    async def _live(self, name, folder):
        options = {**self.options, "folder": folder, "metrics_listen": "127.0.0.1:0"}
        async with self.nodes[name] as node:
            if name == "hub":
                options = {key: value for key, value in options.items() if key not in ("patience", "may_be_left_out")}
                await p2pfl.Group(node, **options).serve()
                return
            async with p2pfl.Group(node, peers=self.addresses, **options) as group:
                self.groups[name] = group
                await group.sum({"rows": 1})
                async for round in group.rounds(np.zeros(2, np.float32), self.count):
                    weight = await self.train(name, round.number)
                    round.state = round.state + np.float32(weight * (1 + group.index))
                    await round.average(weight)
                    await group.average(self.numbers, weight=weight)

    def samples(self, name):
        families = text_string_to_metric_families(self.monitors[name][0].metrics.exposition().decode())
        return {(each.name, *each.labels.values()): each.value for family in families for each in family.samples}

    def status(self, name):
        return self.monitors[name][1].status()

    @property
    def watchers(self):
        """The first site, which is a neighbour of the last one on a ring, and the server."""
        return ["north", *["hub"] * (self.topology == "star")]

    def total(self, name, metric):
        return sum(value for key, value in self.samples(name).items() if key[0] == metric)

    def alerts(self, name):
        """The shipped alerts whose conditions hold at a node. Its counters have begun at 0."""
        rules = (rule for rule in RULES if rule[0] not in OF_THE_MACHINE)
        return {alert for alert, _, metric, _, limit in rules if self.total(name, metric) > float(limit)}

    @property
    def all_alerts(self):
        return {(name, alert) for name in self.monitors for alert in self.alerts(name)}

    async def lose_west(self):
        """Kill the last site in the third round, and let some time pass."""
        await asyncio.sleep(2.7 * ROUND_SECONDS)
        await self.kill("west")
        await asyncio.sleep(8 * ROUND_SECONDS)


@pytest.fixture
def sites(topology, tmp_path, monkeypatch):
    return Sites(topology, tmp_path, monkeypatch)


@everywhere
def test_each_missing_update_is_counted_and_the_lost_site_has_its_name(sites, caplog, monkeypatch, capsys):
    async def watch():
        await sites.lose_west()
        for name in sites.watchers:
            is_blind = (sites.topology, name) == ("star", "north")
            status, samples = sites.status(name), sites.samples(name)
            members = {member.name: member for member in status.pooled[0].members}
            assert {"north", NAMES[1], "west"} <= members.keys() <= set(NAMES)
            [(first, last)] = members["west"].missed
            assert first == 3 and last > 5
            assert samples["p2pfl_updates_missing_total", "lost"] == last - 2
            assert sites.total(name, "p2pfl_updates_missing_total") == last - 2
            assert sites.alerts(name) == {"UpdatesMissing", *["MemberMissing"] * (not is_blind)}
            assert samples["p2pfl_pooled", "rounds", LOSS] == 0.5
            assert samples["p2pfl_pooled", "outside", "rows"] == 4
            assert {metric for _, _, metric, *_ in RULES} <= {key[0] for key in samples}
            assert not re.search(r"site-\d|seat \d", status_text(status))
        assert sorted(sites.groups["north"].history[0]["counted"]) == sorted(NAMES)
        return {row.command for name in sites.monitors for row in sites.status(name).troubles if "west is" in row.title}

    sites.options["may_be_left_out"] = True
    [command] = sites.run(watch) - {""}
    assert "lacks west" in caplog.text and not re.search(r"site-\d|seat \d", caplog.text)
    for folder in ("host3", "host3/state"):
        monkeypatch.chdir(sites.folder / folder)
        assert main([*command.split()[1:], "--json"]) == 0
        assert '"name":"west","id"' in capsys.readouterr().out.partition('"sentence"')[0]


@everywhere
@pytest.mark.parametrize("why", ["needed", "patience", "never came"])
def test_a_run_that_waits_for_a_site_raises_its_alert(sites, why):
    async def watch():
        await (asyncio.sleep(100) if why == "never came" else sites.lose_west())
        assert "RunWaitsForSite" in sites.alerts(sites.watchers[-1])
        assert not any(str(sites.folder.parent.parent) in key[-1] for key in sites.samples("north"))
        sites.start("west")
        await asyncio.sleep(60)
        assert not any("RunWaitsForSite" in sites.alerts(name) for name in sites.monitors)

    if why == "patience" or sites.topology == "ring":  # otherwise a ring goes on
        sites.options |= {"patience": math.inf, "masked": False}
    sites.run(watch, NAMES[:3] if why == "never came" else NAMES)


@everywhere
def test_a_slow_round_raises_no_alert(sites):
    async def watch():
        for _ in range(2):
            await asyncio.sleep(400)
            # A ring goes on without a slow neighbour, and says so.
            allowed = {"UpdatesMissing"} if sites.topology == "ring" else set()
            assert {alert for _, alert in sites.all_alerts} <= allowed

    sites.train = lambda name, round: asyncio.sleep(900 if (name, round) == ("west", 2) else ROUND_SECONDS, 1)
    sites.run(watch)


@pytest.mark.parametrize("topology", ["peers", "star"])
@pytest.mark.parametrize("masked", [True, False])
@pytest.mark.parametrize("quiet", [NAMES, ["west"]], ids=["all", "one"])
def test_a_quiet_spell_raises_no_alert(sites, quiet, masked):
    async def watch():
        await asyncio.sleep(100)
        assert not sites.all_alerts
        if quiet == NAMES:  # A round's time is that of the real clock, so it cannot reach the alert's limit here.
            assert not any(sites.total(name, "p2pfl_round_running_seconds") for name in sites.monitors)

    sites.count = None
    sites.options |= {"masked": masked, "may_be_left_out": True}
    sites.train = lambda name, round: asyncio.sleep(ROUND_SECONDS, int(round < 2 or name not in quiet))
    sites.run(watch)


@pytest.mark.parametrize("topology", ["peers"])
def test_the_names_of_pooled_numbers_are_bounded(sites, monkeypatch):
    async def watch():
        await asyncio.sleep(1.5 * ROUND_SECONDS)
        assert len([key for key in sites.samples("north") if key[0] == "p2pfl_pooled"]) == 3

    monkeypatch.setattr(prometheus, "MAX_POOLED", 3)
    sites.numbers = dict.fromkeys("abcde", 0.5)
    sites.run(watch)


@pytest.mark.parametrize("topology", ["star"])
def test_sites_with_the_same_name_stay_apart(sites):
    async def watch():
        await asyncio.sleep(5)
        return sites.groups["north"].history[0]["counted"]

    make = p2pfl.Node
    names = {NAMES[1]: "site-3", NAMES[2]: "north", "west": ""}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(p2pfl, "Node", lambda name, **more: make(name=names.get(name, name), **more))
        assert sites.run(watch) == ["north", "site-3", "north (site-2)", "site-3 (seat 4)"]


@everywhere
@pytest.mark.parametrize(
    ("error", "outcome"), [(ValueError, "failed"), (asyncio.CancelledError, "killed"), (None, "finished")]
)
def test_trackers_are_told_how_a_script_has_ended(sites, monkeypatch, error, outcome):
    told = {}

    class Program:
        def __init__(self, name, folder, say):
            self.host = folder.relative_to(sites.folder).parts[0]
            self.listening = threading.Thread(target=bool)
            self.listening.start()

        def conclude(self, outcome):
            told[self.host] = outcome

    async def train(name, round):
        if error and (name, round) == ("west", 1):
            raise error
        return 1

    async def watch():
        await asyncio.wait([sites.tasks["west"]])
        with suppress(ValueError):
            await sites.kill("west")

    monkeypatch.setattr(tracker_processes, "_Program", Program)
    monkeypatch.setattr(tracker_processes, "find_spec", lambda name: ModuleSpec(name, None, origin=name))
    monkeypatch.setenv("P2PFL_TRACK", "mlflow")
    sites.count, sites.train = 2, train
    sites.run(watch)
    assert told["host3"] == outcome


def test_a_suggested_command_takes_a_path_with_spaces_as_one_word(tmp_path):
    key = tmp_path / "my keys" / "$a.key"
    with pytest.raises(p2pfl.errors.IdentityError, match="network_key") as refusal:
        asyncio.run(p2pfl.Group(peers=["127.0.0.1:0"], network_key=key).__aenter__())
    assert shlex.split(str(refusal.value).split("`")[1]) == ["p2pfl", "key", str(key)]


@everywhere
def test_a_site_reports_how_long_its_rounds_take(topology, tmp_path, monkeypatch):
    sites = Sites(topology, tmp_path, monkeypatch)

    async def watch():
        await asyncio.sleep(4.5 * ROUND_SECONDS)
        return sites.samples("west")

    samples = sites.run(watch)
    seconds = samples["p2pfl_round_duration_seconds_sum",] / samples["p2pfl_round_duration_seconds_count",]
    assert seconds == pytest.approx(ROUND_SECONDS, rel=0.3)


@pytest.mark.parametrize(("count", "shown"), [(1000, 4), (None, 3)])
def test_a_server_forgets_a_site_that_has_left_only_in_an_endless_loop(count, shown, tmp_path, monkeypatch):
    sites = Sites("star", tmp_path, monkeypatch, may_be_left_out=True)
    sites.count = count

    async def watch():
        await asyncio.sleep(1.5 * ROUND_SECONDS)
        sites.tasks["west"].cancel()
        await asyncio.sleep(2 * ROUND_SECONDS)
        return sites.monitors["hub"][1].status()

    assert sites.run(watch).about.startswith(f"{shown} nodes train")
