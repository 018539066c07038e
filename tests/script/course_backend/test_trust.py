"""A site knows who is in its masked sums, or is told that it does not. Masks are never off in silence."""

import asyncio
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.building.script_tables import chosen_tables
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.runs.script_folders import course_home
from p2pfl.course.status.board import StatusBoard
from p2pfl.errors import P2pflError, PolicyError, TooFewMembers
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.seat import at_home
from p2pfl.script.course_backend.serving.coordinator import _Coordinator, coordinate_trial
from p2pfl.script.course_backend.serving.server_runs import ServerRuns
from p2pfl.wire.reveals import Reveals
from tests.end_to_end.process import free_port
from tests.peer_protocol.members import all_of, until
from tests.script.course_backend.test_courses import STAR, run

pytestmark = pytest.mark.slow
on_sockets = pytest.mark.sockets(patient=True)
COURSES = {
    "star": 'topology = {family = "star", n = 4}',
    "hierarchy": 'topology = {family = "hierarchy", n = 9}',
    "gossip": 'topology = {family = "full", n = 4}',
}
SECURE = p2pfl.Policy(require="secure-sum")
WARNED, NOTED = "has no allow list", "decides who else"
VALUES = {Reveals.MASKED_UPDATE, Reveals.MASKED_SUM, Reveals.MASKED_SUMS, Reveals.MASKED_EXTENTS, Reveals.UPDATE}


class Hosts:
    """The nodes of a course on this host. Each knows its id before its first start, and no server has a list."""

    def __init__(self, topology, capsys, monkeypatch):
        Path("job.toml").write_text(COURSES[topology])
        monkeypatch.setenv("P2PFL_COURSE", "job.toml")
        self.course = ScriptCourse(chosen_tables(Path("job.toml"), {}), masked=True)
        self.hub = f"127.0.0.1:{free_port()}"
        self.ids = []
        for seat in range(self.course.shape.seats):
            assert main(["id", "train.py", "--folder", f"state-{seat}"]) == 0
            self.ids.append(capsys.readouterr().out.strip())

    def _place(self, seat):
        if seat == 0:
            return {"listen": (self.hub,)}
        return {"peers": (self.hub,), "listen": ("127.0.0.1:0",)}

    @asynccontextmanager
    async def serving(self):
        async def serve(seat):
            folder = Path(f"state-{seat}")
            options = NodeOptions(identity=folder / "identity.key", seat=seat, **self._place(seat))
            process = partial(NodeProcess, is_embedded=True)
            await coordinate_trial(self.course, at_home(options, course_home(folder, "")), process)

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(serve(seat)) for seat in self.course.coordinators]
            yield
            for task in tasks:
                task.cancel()

    def group(self, seat, **options):
        consents = not self.course.shape.waits_for_sites
        return p2pfl.Group(folder=f"state-{seat}", may_be_left_out=consents, **self._place(seat), **options)


@pytest.fixture
def hosts_of(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda topology: Hosts(topology, capsys, monkeypatch)


@pytest.fixture
def sent(monkeypatch):
    """A wiretap: the pairs of a node's id and a kind of message that it has sent."""
    found = set()
    sending = StatusBoard.sending

    def tapped(board, peer, body):
        found.add((board.tracker.node.id, body.reveals))
        sending(board, peer, body)

    monkeypatch.setattr(StatusBoard, "sending", tapped)
    return found


def levels(caplog, words):
    return [each.levelname for each in caplog.records if words in each.getMessage()]


async def train(group, index=1):
    async for round in group.rounds(w := np.zeros(1, np.float32), 1):
        w += index
        await round.average()
    return w.item()


@on_sockets
@pytest.mark.parametrize("topology", ["star", "gossip", "hierarchy"])
def test_a_site_without_a_list_is_told_once_before_its_first_value_leaves(topology, hosts_of, caplog, capsys):
    hosts = hosts_of(topology)
    bound, carefree, *listed = hosts.course.sites
    entered = asyncio.Barrier(len(hosts.course.sites))

    async def site(seat):
        options = {"policy": None if seat == carefree else SECURE, "allow": hosts.ids if seat in listed else None}
        async with hosts.group(seat, **options) as group:
            await group.ready()
            assert group.node.id == hosts.ids[seat]
            await entered.wait()
            assert (levels(caplog, WARNED), levels(caplog, NOTED)) == (["WARNING"], ["INFO"])
            await entered.wait()
            assert await group.sum(1) == len(hosts.course.sites)
            troubles = group.node.dispatch.tap.status().troubles
            assert any(WARNED in row.meaning for row in troubles) == (seat == bound)
            await train(group, group.index)

    async def all_nodes():
        async with hosts.serving():
            await all_of(*map(site, hosts.course.sites))

    asyncio.run(all_nodes())
    assert (levels(caplog, WARNED), levels(caplog, NOTED)) == (["WARNING"], ["INFO"])
    assert f"`p2pfl id state-{bound}/identity.key`" in caplog.text
    for seat in (bound, carefree, listed[0]):
        assert main(["status", f"state-{seat}"]) == 0
        assert (WARNED in capsys.readouterr().out) == (seat == bound)


@on_sockets
@pytest.mark.parametrize("value", ["update", "call"])
@pytest.mark.parametrize("has_stranger", [True, False])
async def test_a_site_with_a_list_gives_nothing_to_a_sum_with_an_unlisted_node(
    value, has_stranger, hosts_of, sent, caplog
):
    hosts = hosts_of("star")
    careful = hosts.ids[1]
    known = hosts.ids[:3] if has_stranger else hosts.ids

    def has_given():
        return any((careful, kind) in sent for kind in VALUES)

    async def site(seat):
        async with hosts.group(seat, allow=known if seat == 1 else None) as group:
            with suppress(TooFewMembers):
                await group.sum(1) if value == "call" else await train(group)
            await asyncio.Future()

    async with hosts.serving(), asyncio.TaskGroup() as group:
        tasks = [group.create_task(site(seat)) for seat in hosts.course.sites]
        await until(lambda: has_given() or "not admitted here" in caplog.text, 60)
        await asyncio.sleep(1)  # in which the server tries again
        for task in tasks:
            task.cancel()
    assert has_given() != has_stranger


def test_the_command_that_a_server_prints_hands_out_no_ids(hosts_of, capsys):
    hosts = hosts_of("star")
    options = NodeOptions(allow=tuple(hosts.ids), listen=(hosts.hub,), advertise=("hub:7700",))
    runs = ServerRuns(Path("runs/job"), hosts.course, is_fresh=False)
    server = _Coordinator(runs, options, "--course job.toml", stays=False).with_new_node(options)
    with closing(server._process):
        server._show_command()
    assert capsys.readouterr().out.endswith("--peers hub:7700 --allow-file ids.txt\n")


def one_round(policy):
    with p2pfl.Group(policy=policy) as group:
        for round in group.rounds(w := np.zeros(1, np.float32), 1):
            w += 1 + group.index
            round.average()


@pytest.mark.parametrize("policy", [None, SECURE])
def test_a_simulation_needs_no_list(policy, caplog):
    run(partial(one_round, policy), STAR)
    assert not caplog.messages


@pytest.mark.parametrize("topology", [STAR, {"topology.family": "ring"}], ids=["star", "ring"])
@pytest.mark.parametrize("consent", ["", "unmasked", "masked=False"])
def test_a_course_that_turns_masks_off_is_refused_unless_the_site_has_accepted_it(topology, consent, caplog):
    def site():
        with p2pfl.Group(masked=consent != "masked=False") as group:
            for round in group.rounds(w := np.zeros(1, np.float32), 1):
                w += 1
                round.average()

    with nullcontext() if consent else pytest.raises(PolicyError, match="--unmasked"):
        run(site, topology | {"course.privacy": "plain", "unmasked": consent == "unmasked"})
    assert not caplog.messages


@on_sockets
async def test_a_server_cannot_run_a_plain_course_with_sites_that_expect_masks(hosts_of, sent):
    hosts = hosts_of("star")
    promised = hosts.course.settings
    hosts.course = ScriptCourse(chosen_tables(Path("job.toml"), {}), masked=False)
    hosts.course.settings = promised  # so it gives seats to sites with masks

    async def site(seat):
        with pytest.raises(P2pflError, match=r"course\.privacy"):
            async with hosts.group(seat) as group:
                await train(group)

    async with hosts.serving():
        await all_of(*map(site, hosts.course.sites))
    assert not VALUES & {kind for _, kind in sent}
