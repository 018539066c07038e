"""A site that has missed the end of a run, or a whole run, gets it from any site that has it. On virtual time."""

import asyncio
import json
import shutil
from dataclasses import dataclass, field, replace

import numpy as np
import pytest

from p2pfl import ConfigError, Group, RemoteError, load_run
from p2pfl.consensus.archive import FetchLastRound, FetchLastVoters, committed_in
from p2pfl.consensus.voter import VOTE, Voter
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import RoundsAbandoned
from p2pfl.node.events import HandlerFailed, Note, PeerMisbehaved
from p2pfl.peer_protocol.member.archive import AskEnd, EndShown
from p2pfl.peer_protocol.member.missed_end import EndNotTaken
from p2pfl.peer_protocol.member.runs import KeptRun, home_in
from p2pfl.peer_protocol.status.absences import HostLeftOut
from tests.peer_protocol.members import BRIEF, Hosts, as_after_a_kill, until
from tests.peer_protocol.sites import now

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]

ROUNDS = 3
TRAINING = 20  # seconds; so a fold outlasts the longest pause between two dials
LATE = 3


@dataclass
class Fold:
    """A site's state after a fold. Entry n of `counts` is the number of means that site n was in."""

    counts: list[int]
    total: int
    index: int
    size: int
    trained: list[int] = field(compare=False)


class Folds:
    """Hosts whose script has a `Group` for each name. Site n adds the n-th unit vector to the model in each round.

    They go on without a missing site, also into the next run, since only then can a site miss an end.
    """

    def __init__(self, folder, names=("a", "b"), count=4, **options):
        self.hosts = Hosts(count, folder, latency=0.01, **{"may_be_left_out": True, "patience": BRIEF, **options})
        self.names = names
        self.rounds = ROUNDS
        self.training = TRAINING
        self.pause = {}  # seconds before each further fold, by site
        self.breaks = {}  # the round of the first fold after whose mean a site leaves its loop
        self.results = {}  # by site and name
        self.abandoned = []  # the sites whose loops have raised RoundsAbandoned
        self.places = {}  # the name and the round that each site has reached

    def start(self, *numbers, names=None, **options):
        for number in numbers:
            self.hosts.tasks[number] = asyncio.create_task(self._script(number, names or self.names, options))

    async def _script(self, number, names, options):
        as_after_a_kill()
        hosts = self.hosts
        options = hosts.options_of(number, options)
        for name in names:
            if name != names[0]:
                await asyncio.sleep(self.pause.get(number, 0))
            async with hosts.node(number) as node, Group(node, run=name, **options) as group:
                hosts.groups[number] = group
                self.results[number, name] = await self._fold(group, number, name)

    async def _fold(self, group, number, name):
        model = {"w": np.zeros(len(self.hosts.addresses), np.float32)}
        trained = []
        try:
            async for each in group.rounds(model, self.rounds):
                self.places[number] = name, each.number
                await asyncio.sleep(self.training)
                model["w"][number] += 1
                trained.append(each.number)
                await each.average()
                if name == self.names[0] and self.breaks.get(number) == each.number:
                    break
        except RoundsAbandoned:
            if not self.breaks:
                raise
            self.abandoned.append(number)
        is_pooled = not self.breaks or name != self.names[0]
        total = await group.sum(1, name="sites") if is_pooled else 0
        # A mean of n sites adds 1/n to their entries, and all means of these tests have three sites or more.
        counts = [round(float(each) * 60) for each in model["w"]]
        return Fold(counts, total, group.index, group.size, trained)

    async def reach(self, number, name, round):
        async with asyncio.timeout(3000):
            while self.places.get(number) != (name, round):  # noqa: ASYNC110
                await asyncio.sleep(1)
        await asyncio.sleep(1)

    async def crash(self, *numbers):
        for number in numbers:
            self.hosts.network.kill(self.hosts.nodes[number].id)
        for number in numbers:
            await self.hosts.kill(number)

    async def end(self, seconds=3000):
        """Wait for all scripts, which must succeed."""
        assert set(await self.hosts.outcomes(seconds)) == {None}
        self.hosts.tasks.clear()
        assert not self.hosts.told(HandlerFailed | PeerMisbehaved)

    async def finish_without_late(self):
        """All folds end, and all scripts exit, after the late site has died in the second round of the first."""
        self.start(*range(len(self.hosts.addresses)))
        await self.reach(LATE, self.names[0], 1)
        await self.crash(LATE)
        await self.end()

    def assert_same(self, *names, number=LATE):
        for name in names or self.names:
            assert self.results[number, name] == replace(self.results[0, name], index=number), name

    def waits(self, number):
        hosts = self.hosts.nodes[number]
        return str([node.waits() for node in (hosts, *hosts.runs.guests)])

    def journal(self, number, name):
        return KeptRun(self.hosts.folder / str(number), name, gone=()).journal("")


# -- the others are in a later run -------------------------------------------------------------------------------------


@pytest.mark.parametrize("names", [("a", "b"), ("", "b"), ("a", "")], ids=["named", "from-unnamed", "to-unnamed"])
async def test_a_site_that_restarts_after_the_end_gets_it_and_joins_the_next_run(names, tmp_path):
    folds = Folds(tmp_path, names)
    folds.rounds = 40 if names[0] == "" else ROUNDS  # after ten minutes, the others no longer dial that site
    folds.start(0, 1, 2, 3)
    await folds.reach(LATE, names[0], 1)
    await folds.crash(LATE)
    await folds.reach(0, names[1], 35 if names[0] == "" else 0)
    folds.hosts.events.clear()
    folds.start(LATE)
    await folds.end()
    folds.assert_same()
    assert folds.results[LATE, names[0]].total == 3
    assert folds.results[LATE, names[1]].total == 4
    assert folds.results[LATE, names[1]].trained
    assert not folds.abandoned and not folds.hosts.told(EndNotTaken)
    assert not [event for event in folds.hosts.told(HostLeftOut) if "host3" not in str(event)]


async def test_a_site_that_was_only_cut_off_ends_its_loop_with_one_holder(tmp_path):
    """The others have left by `break`, so the state does not say that the round of this site will have no mean."""
    folds = Folds(tmp_path, ["a"], count=5)
    folds.breaks = dict.fromkeys([0, 1, 2, 4], 0)
    folds.start(*range(5))
    await folds.reach(LATE, "a", 0)
    late, others = folds.hosts.nodes[LATE].id, [folds.hosts.nodes[each].id for each in folds.breaks]
    folds.hosts.network.partition(late, others)
    for other in others:
        folds.hosts.network.cut(late, other)
    await asyncio.wait([folds.hosts.tasks[each] for each in folds.breaks])
    folds.hosts.network.heal(late, others)
    folds.start(0)
    await folds.end()
    folds.assert_same()


async def test_a_site_that_is_merely_ahead_sees_a_slower_one_elsewhere_and_waits_for_it(tmp_path):
    folds = Folds(tmp_path)
    folds.start(0, 1, 2)
    async with folds.hosts.node(LATE) as node, Group(node, peers="host3", run="slow", masked=False):
        await asyncio.sleep(100)
        assert folds.hosts.groups[0].node.dialler.elsewhere == {"host3"}
        assert not folds.places
    folds.start(LATE)
    await folds.end()
    assert folds.results[0, "a"].counts == [45] * 4
    assert not folds.hosts.told(Note | EndNotTaken)


async def test_the_groups_on_one_node_answer_for_all_their_folders_whichever_leaves_first(tmp_path):
    folds = Folds(tmp_path, ["a"])
    await folds.finish_without_late()
    async with folds.hosts.node(0) as node:
        first = Group(node, peers="host0", run="x", masked=False, folder=tmp_path / "other")
        await first.__aenter__()
        async with Group(node, peers="host0", run="y", masked=False, folder=tmp_path / "0"):
            await first.__aexit__(None, None, None)
            folds.start(LATE)
            await folds.end()
        assert not node.runs
    folds.assert_same()


@pytest.mark.parametrize("runs", [8, 20])
async def test_a_node_answers_for_all_of_many_runs(runs, tmp_path):
    folds = Folds(tmp_path, [f"fold-{number}" for number in range(runs)], masked=False)
    folds.rounds = 2
    folds.training = 3  # the late site stays down meanwhile, so no fold has to outlast a pause between dials
    await folds.finish_without_late()
    folds.start(LATE, 1)
    await folds.end()
    folds.assert_same()


# -- all others have exited --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("holder", [0, 1, 2])
async def test_any_one_script_gives_a_late_site_all_folds_although_that_pauses_between_them(holder, tmp_path):
    folds = Folds(tmp_path, ["a", "b", "c"])
    await folds.finish_without_late()
    folds.pause[LATE] = 500
    folds.start(LATE)
    await asyncio.sleep(100)
    assert "start the script of any one of them again" in folds.waits(LATE)
    folds.hosts.events.clear()
    folds.start(holder)
    await asyncio.sleep(100)
    assert "host3 to fetch the finished runs" in folds.waits(holder)
    assert [note for note in folds.hosts.told(Note) if "this script waits for host3" in str(note)]
    assert folds.hosts.groups[holder].node.seat is None
    sent = tmp_path / str(holder) / "sent.jsonl"
    after_first = len(sent.read_text().splitlines())
    await folds.hosts.tasks[LATE]
    await folds.end(seconds=30)
    folds.assert_same()
    assert [folds.results[LATE, name].trained for name in folds.names] == [[]] * 3
    assert "common model" in {json.loads(line)["what"] for line in sent.read_text().splitlines()[after_first:]}
    assert not folds.hosts.told(HostLeftOut)


async def test_a_copy_of_a_whole_run_is_exported_read_alone_and_handed_on(tmp_path):
    folds = Folds(tmp_path, count=5)
    folds.start(0, 1, 2)
    await folds.end()
    folds.start(LATE)
    await asyncio.sleep(100)
    assert "start the script of any one of them again" in folds.waits(LATE)
    folds.start(0)
    await folds.end()
    for name in folds.names:
        assert (
            load_run(home_in(tmp_path / "3", name))["w"].tolist()
            == load_run(home_in(tmp_path / "0", name))["w"].tolist()
        )
    folds.start(LATE, peers=["host4", "host3"], masked=False)
    with pytest.raises(ConfigError, match="masked"):
        await folds.hosts.tasks[LATE]
    folds.start(4, LATE, peers=folds.hosts.addresses[::-1])  # the run's indexes count, and not these places
    await folds.end()
    folds.assert_same()
    folds.assert_same(number=4)


async def test_a_holder_gives_up_a_silent_site_and_without_one_it_does_not_stay(tmp_path):
    folds = Folds(tmp_path)
    await folds.finish_without_late()
    began = now()
    folds.start(0)
    await folds.end()
    assert now() - began < 20
    folds.start(LATE, names=["a"])
    folds.start(0)
    await folds.hosts.tasks[LATE]
    began = now()
    await folds.end()
    assert 580 < now() - began < 640


async def test_a_holder_with_an_unfinished_run_goes_there_at_once(tmp_path):
    folds = Folds(tmp_path)
    folds.start(0, 1, 2, 3)
    await folds.reach(LATE, "a", 1)
    await folds.crash(LATE)
    await folds.reach(0, "b", 1)
    await folds.crash(0, 1, 2)
    folds.start(LATE, names=["a"])
    folds.start(0, 1, 2)
    await folds.end(seconds=200)
    folds.assert_same("a")


async def test_so_does_one_that_has_left_its_newest_run_alone(tmp_path):
    folds = Folds(tmp_path)
    await folds.finish_without_late()
    run = KeptRun(tmp_path / "0", "b", gone=())
    await run.keep_program_end(replace(run.program_end(), stayers=(folds.hosts.nodes[1].id,)))
    folds.start(LATE, names=["a"])
    folds.start(0)
    await folds.end(seconds=200)
    folds.assert_same("a")


async def test_a_holder_does_not_stay_for_a_site_that_has_the_later_runs_already(tmp_path):
    folds = Folds(tmp_path)
    folds.start(0, 1, 2, 3)
    await folds.reach(LATE, "a", 1)
    shutil.copytree(tmp_path / "3" / "runs", tmp_path / "backup")
    await folds.end()
    home = home_in(tmp_path / "3", "a")
    shutil.rmtree(home)
    shutil.copytree(tmp_path / "backup" / home.name, home)
    folds.start(LATE, 0)
    await folds.end(seconds=100)
    folds.assert_same()


# -- runs that are not over --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("missed", ["end", "run"])
async def test_a_run_goes_on_with_more_rounds_after_a_site_has_caught_up(missed, tmp_path):
    folds = Folds(tmp_path, ["a"])
    if missed == "end":
        await folds.finish_without_late()
    else:
        folds.start(0, 1, 2)
        await folds.end()
    folds.rounds = 6
    folds.start(LATE, 0)
    await asyncio.sleep(500)
    assert committed_in(folds.journal(LATE, "a")).state == committed_in(folds.journal(0, "a")).state
    folds.start(1, 2)
    await folds.end()
    folds.assert_same()
    assert folds.results[LATE, "a"].trained == [3, 4, 5]
    assert not folds.abandoned


async def test_an_earlier_end_does_not_stop_a_site_that_is_in_further_rounds(tmp_path):
    folds = Folds(tmp_path, ["a"])
    await folds.finish_without_late()
    folds.rounds = 6
    folds.start(0, 1, 2, LATE)
    await folds.reach(LATE, "a", ROUNDS)
    await folds.crash(1, 2)
    await asyncio.sleep(300)
    folds.start(1, 2)
    await folds.end()
    assert folds.results[LATE, "a"].trained == [3, 4, 5]


async def test_a_host_with_a_new_identity_keeps_the_index_of_its_address_when_the_run_goes_on(tmp_path):
    folds = Folds(tmp_path, ["a"])
    folds.start(0, 1, 2, 3)
    await folds.end()
    shutil.rmtree(tmp_path / "3")
    del folds.hosts.identities[LATE]
    folds.start(LATE, 0)
    await folds.end()
    folds.assert_same()
    folds.rounds = 4
    folds.start(0, 1, 2, 3)
    await folds.end()
    folds.assert_same()
    assert folds.results[LATE, "a"].trained == [3]


@pytest.mark.parametrize("is_cut_off", [False, True], ids=["linked", "cut-off"])
async def test_a_site_that_has_left_alone_has_not_ended_the_run_for_others(is_cut_off, tmp_path):
    folds = Folds(tmp_path, count=5)
    hosts = folds.hosts
    finish = asyncio.Event()

    async def leave_alone(group, number):
        async for each in group.rounds({"w": np.zeros(5, np.float32)}, ROUNDS):
            await each.average()
            await finish.wait()
            break

    hosts.start(4, leave_alone, run="a")
    folds.start(0, 1, 2, 3)
    await folds.reach(0, "a", 1)
    if is_cut_off:
        await folds.crash(0, 1, 2, 3)
    finish.set()
    await hosts.tasks[4]
    if not is_cut_off:
        await folds.crash(0, 1, 2, 3)
    folds.start(4, names=["b"])
    folds.start(LATE)
    await asyncio.sleep(300)
    assert (LATE, "a") not in folds.results
    folds.start(0, 1, 2)
    await folds.end()
    assert folds.results[LATE, "a"].trained == [1, 2]


@pytest.mark.parametrize(("late", "has_run"), [(0, True), (2, True), (2, False)], ids=["founder", "follower", "new"])
async def test_a_loop_that_has_ended_for_too_few_sites_ends_so_at_a_late_site_too(late, has_run, tmp_path):
    folds = Folds(tmp_path, count=3)
    hosts = folds.hosts
    first, second = {0, 1, 2} - {late}
    leave = asyncio.Event()

    async def leave_alone(group, number):
        async for each in group.rounds({"w": np.zeros(3, np.float32)}, ROUNDS):
            await each.average()
            await leave.wait()
            break

    folds.breaks = {first: 0}  # so nobody pools after that loop
    hosts.start(first, leave_alone, run="a")
    folds.start(second, late)
    await folds.reach(late, "a", 1)
    await folds.crash(late)
    await asyncio.sleep(10)
    leave.set()
    await hosts.tasks[first]
    await until(lambda: (second, "a") in folds.results)
    await asyncio.sleep(30)
    if not has_run:
        shutil.rmtree(tmp_path / str(late))
        del hosts.identities[late]
    folds.start(late)
    await asyncio.sleep(30)
    folds.start(first, names=["b"])
    await folds.end()
    assert sorted(folds.abandoned) == sorted([second, late])
    assert folds.results[late, "a"].counts == folds.results[second, "a"].counts
    assert folds.results[late, "b"].counts == [60] * 3


async def test_survivors_replace_a_run_although_a_holder_shows_its_end(tmp_path):
    folds = Folds(tmp_path, ["a"], count=5)
    folds.start(0, 1, 2, 4)
    await folds.end()
    async with folds.hosts.node(0) as node, Group(node, peers=folds.hosts.addresses, folder=tmp_path / "0", wait=False):
        folds.start(LATE, gone=["host4"])
        await asyncio.sleep(100)
    folds.rounds = 4
    folds.start(0, 1, 2, gone=["host4"])
    await folds.end()
    assert folds.results[LATE, "a"].trained == [3]


# -- who gets an answer, and what the asker believes -------------------------------------------------------------------


async def test_hosts_that_have_lost_their_folders_found_no_rival_even_as_a_majority(tmp_path):
    folds = Folds(tmp_path, ["a"])
    folds.start(0, 1, 2, 3)
    await folds.end()
    for number in (1, 2, 3):
        shutil.rmtree(tmp_path / str(number))
    folds.start(0, names=["b"])
    folds.start(1, 2, 3)
    await asyncio.wait([folds.hosts.tasks[number] for number in (1, 2, 3)], timeout=1000)
    await folds.crash(0)
    await folds.end()
    for number in (1, 2, 3):
        folds.assert_same(number=number)
        assert not folds.results[number, "a"].trained


async def test_a_site_that_cannot_be_dialled_is_known_by_its_address_in_another_run(tmp_path):
    folds = Folds(tmp_path)
    await folds.finish_without_late()
    folds.start(0, peers=folds.hosts.addresses[:3])
    folds.start(LATE)
    await folds.end()
    folds.assert_same()


async def test_a_host_that_the_run_has_not_listed_gets_nothing_and_an_error(tmp_path):
    folds = Folds(tmp_path, ["a"], count=3)
    folds.start(0, 1, 2)
    await folds.end()
    peers = [*folds.hosts.addresses, "host3"]
    key = KeptRun(None, "a", ()).key
    folds.start(0, names=["b"], peers=peers)
    folds.start(LATE, peers=peers)
    await asyncio.sleep(10)
    [holder] = folds.hosts.nodes[LATE].runs.archive.peers
    assert await holder.ask(AskEnd(key)) == EndShown(is_refused=True)
    assert await holder.ask(AskEnd("../0")) == EndShown()
    for request in (FetchLastRound(key), FetchLastVoters(key, 0)):
        with pytest.raises(RemoteError, match="no result"):
            await holder.ask(request)
    with pytest.raises(ConfigError, match=r"run: .*has finished at host0.*another name in run="):
        async with asyncio.timeout(100):
            await folds.hosts.tasks.pop(LATE)
    await folds.crash(0)
    assert not list((tmp_path / "3").rglob("kept-*"))


@pytest.mark.parametrize("name", ["a", "b"], ids=["end", "run"])
async def test_a_forged_certificate_is_refused_and_an_honest_holder_mends_that(name, tmp_path):
    folds = Folds(tmp_path)
    await folds.finish_without_late()
    journal = folds.journal(1, name)
    last = replace(committed_in(journal), round=100)
    forger = folds.hosts.identities[1]
    forged = replace(last, signatures={forger.peer_id: IdentitySigner(forger).sign(last.statement)})
    await journal.keep(VOTE, Voter(last.run, committed=forged).state())
    before = sorted(path.name for path in home_in(tmp_path / "3", name).glob("kept-*"))
    folds.start(1, names=["c"])
    folds.start(LATE, names=[name])
    await asyncio.sleep(200)
    [warning] = folds.hosts.told(EndNotTaken)
    assert warning.holder == "host1"
    assert "signatures" in warning.reason
    assert sorted(path.name for path in home_in(tmp_path / "3", name).glob("kept-*")) == before
    await folds.crash(1)
    folds.start(0, names=[name])
    await folds.end()
    folds.assert_same(name)


async def test_an_end_that_its_site_has_gone_beyond_is_not_shown(tmp_path):
    folds = Folds(tmp_path, ["a"])
    await folds.finish_without_late()
    folds.rounds = 6
    folds.start(0, 1, 2)
    await folds.reach(0, "a", 4)
    await folds.crash(0, 1, 2)
    folds.rounds = ROUNDS
    folds.start(0, names=["b"])
    folds.start(LATE)
    await asyncio.sleep(200)
    assert (LATE, "a") not in folds.results
    await folds.crash(0, LATE)
