"""A masked group waits for a missing site, unless that site has consented to being left out."""

import asyncio
import math
import shutil

import numpy as np
import pytest

from p2pfl import InvalidTree, Node, PolicyError, TooFewMembers
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.node.waits.pace import Pace, PeerPaceChanged
from p2pfl.peer_protocol.calls.misses import MeanMissed
from p2pfl.peer_protocol.member import consents
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.absences.notices import NewcomerWaits, SiteAwaited, SiteWasLeftOut
from tests.peer_protocol.members import Hosts, until
from tests.peer_protocol.sites import now

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
ALL = [0, 1, 2, 3]


class Training:
    """Host n gives the n-th unit vector to each mean, and 2 ** n to a pooled sum after it."""

    def __init__(self, hosts, rounds=3, numbers=ALL):
        self.hosts, self.rounds = hosts, rounds
        self.means, self.sums = {}, {}  # the hosts in each, by round
        self.seconds = lambda number, round: 2
        self.evaluation_seconds = 0
        self.breaks = set()  # of (number, round)
        self.start(*numbers)

    def start(self, *numbers, **options):
        for number in numbers:
            self.hosts.start(number, self._script, **options)

    async def _script(self, group, number):
        async for round in group.rounds(np.zeros(5), self.rounds):
            if (number, round.number) in self.breaks:
                break
            await asyncio.sleep(self.seconds(number, round.number))
            round.state = np.eye(5)[number]
            await round.average()
            if round.counted:
                self.means[round.number] = np.flatnonzero(round.state > 0.01).tolist()
            await asyncio.sleep(self.evaluation_seconds)
            total = await group.sum(2**number)
            self.sums[round.number] = [each for each in range(5) if total >> each & 1]

    async def after_first_round(self):
        await until(lambda: self.sums)
        await asyncio.sleep(1)

    async def end(self):
        """The hosts of each round, which must be the same in its mean and its sum."""
        assert not any(await self.hosts.outcomes())
        assert self.means == self.sums
        return list(self.means.values())


def awaited(hosts, number):
    wait = exchange_of(hosts.nodes[number]).awaited
    return () if wait is None else wait.sites


def victim_and_others(hosts, is_leader):
    victim = hosts.leader if is_leader else (hosts.leader + 1) % 4
    return victim, [number for number in ALL if number != victim]


async def test_a_healthy_run_says_nothing_although_a_site_is_slow():
    run = Training(Hosts(4))
    run.seconds = lambda number, round: 30 if number == 3 else 2
    assert await run.end() == [ALL] * 3
    assert not run.hosts.troubles and not run.hosts.told(SiteAwaited)


async def test_a_slow_site_that_blocks_its_event_loop_is_not_taken_for_a_frozen_one(monkeypatch):
    monkeypatch.setattr(Pace, "is_silent", lambda *_: True)
    run = Training(Hosts(4))
    run.seconds = lambda number, round: 30 if number == 3 else 2
    assert await run.end() == [ALL] * 3 and not run.hosts.told(SiteAwaited)


@pytest.mark.parametrize(("is_leader", "patience"), [(False, 5), (True, 0)])
async def test_all_name_a_dead_site_within_ten_seconds_and_wait_until_it_is_back(tmp_path, is_leader, patience):
    run = Training(hosts := Hosts(4, tmp_path, patience=patience))
    run.seconds = lambda number, round: 20
    await run.after_first_round()
    victim, others = victim_and_others(hosts, is_leader)
    await hosts.kill(victim)
    await asyncio.sleep(10)
    assert {str(event).partition(",")[0] for event in hosts.told(SiteAwaited)} == {f"round 2 waits for host{victim}"}
    for number in others:
        assert (
            f"p2pfl leave-out {tmp_path / str(number)} host{victim}" in exchange_of(hosts.nodes[number]).awaited.words
        )
    await asyncio.sleep(100)
    assert run.means == {0: ALL}
    run.start(victim)
    assert await run.end() == [ALL] * 3
    assert len(hosts.told(SiteAwaited)) == 3 and not hosts.troubles


@pytest.mark.parametrize("fatal_round", [1, 2])
async def test_a_site_that_dies_after_a_mean_returns_to_the_pooled_call_of_that_round(tmp_path, fatal_round):
    run = Training(hosts := Hosts(4, tmp_path))
    run.evaluation_seconds = 2
    await until(lambda: fatal_round in run.means)
    await asyncio.sleep(1)
    await hosts.kill(3)
    await asyncio.sleep(20)
    run.start(3)
    assert await run.end() == [ALL] * 3


@pytest.mark.parametrize(("is_leader", "may_pause"), [(False, False), (False, True), (True, False)])
async def test_a_site_that_is_cut_off_is_named_and_waited_for(monkeypatch, is_leader, may_pause):
    monkeypatch.setattr(Node, "pauses", may_pause)  # as in a group's own node, whose links outlast a silence
    run = Training(hosts := Hosts(4))
    await run.after_first_round()
    victim, others = victim_and_others(hosts, is_leader)
    hosts.network.partition(f"host{victim}", [f"host{number}" for number in others])
    await asyncio.sleep(10)
    assert [awaited(hosts, number) for number in others] == [(f"host{victim}",)] * 3
    await asyncio.sleep(100)
    hosts.network.heal()
    assert await run.end() == [ALL] * 3


@pytest.mark.parametrize("patience", [0, math.inf])
async def test_a_hung_site_is_named_after_its_usual_limit_and_waited_for(patience):
    run = Training(hosts := Hosts(4, patience=patience), rounds=4)
    run.seconds = lambda number, round: 200 if (number, round) == (3, 3) else 2
    await until(lambda: 2 in run.sums)
    await asyncio.sleep(70)
    assert awaited(hosts, 0) == ("host3",)
    assert await run.end() == [ALL] * 4
    assert not hosts.troubles and "not awaited" not in [event.pace for event in hosts.told(PeerPaceChanged)]


@pytest.mark.parametrize(("is_leader", "patience"), [(False, math.inf), (True, 0)])
async def test_after_leave_out_at_all_others_the_run_goes_on_without_a_restart(tmp_path, is_leader, patience):
    run = Training(hosts := Hosts(4, tmp_path, patience=patience))
    await run.after_first_round()
    victim, others = victim_and_others(hosts, is_leader)
    await hosts.kill(victim)
    hosts.leave_out(victim, at=others[:2])
    await asyncio.sleep(30)
    assert run.means == {0: ALL}
    hosts.leave_out(victim, at=others[2:])
    await until(lambda: 1 in run.means, 5)
    assert await run.end() == [ALL, others, others]


@pytest.mark.parametrize("latency", [0, 0.01])  # with latency, the leader's news comes before the site knows the leader
async def test_a_site_that_returns_after_leave_out_rejoins_and_is_told(latency, tmp_path):
    run = Training(hosts := Hosts(4, tmp_path, latency=latency), rounds=8)
    await run.after_first_round()
    await hosts.kill(3)
    hosts.leave_out(3, at=range(3))
    await until(lambda: 1 in run.sums)
    run.start(3)
    assert not any(await hosts.outcomes())
    assert (run.means[1], run.means[7]) == ([0, 1, 2], ALL)
    assert hosts.told(SiteWasLeftOut) == [SiteWasLeftOut(("host0", "host1", "host2"))]


async def test_gone_implies_leave_out(tmp_path):
    run = Training(hosts := Hosts(4, tmp_path))
    await run.after_first_round()
    for number in ALL:
        await hosts.kill(number)
    run.start(0, 1, 2, gone=["host3"])
    assert await run.end() == [ALL, [0, 1, 2], [0, 1, 2]]


async def test_the_others_go_on_without_a_consenting_site_and_do_not_warn_of_that(tmp_path):
    run = Training(hosts := Hosts(4, tmp_path), numbers=range(3))
    run.start(3, may_be_left_out=True)
    await run.after_first_round()
    await hosts.kill(3)
    assert await run.end() == [ALL, [0, 1, 2], [0, 1, 2]]
    assert not hosts.troubles and not hosts.told(SiteAwaited)


async def test_two_consenting_sites_that_are_absent_in_turn_do_not_show_the_other_two(tmp_path):
    run = Training(hosts := Hosts(4, tmp_path), rounds=9, numbers=[0, 1])
    run.start(2, 3, may_be_left_out=True)
    await run.after_first_round()
    await hosts.kill(3)
    await until(lambda: 1 in run.sums)
    run.start(3, may_be_left_out=True)
    await until(lambda: [*run.sums.values()][-1] == ALL)
    await hosts.kill(2)
    await asyncio.sleep(30)
    assert "would show the data of host0 and host1" in hosts.told(SiteAwaited)[-1].words
    run.start(2, may_be_left_out=True)
    assert not any(await hosts.outcomes())
    assert all(2 in members for members in (*run.means.values(), *run.sums.values()))


async def test_a_site_that_breaks_ends_the_others_after_a_minute(tmp_path):
    run = Training(hosts := Hosts(4, tmp_path))
    run.breaks = {(3, 1)}
    await run.after_first_round()
    began = now()
    *errors, own = await hosts.outcomes()
    assert 60 <= now() - began < 70 and own is None and run.means == {0: ALL}
    for number, error in enumerate(errors):
        assert isinstance(error, TooFewMembers) and f"p2pfl leave-out {tmp_path / str(number)} host3" in str(error)


async def test_a_slow_site_gets_that_error_too():
    run = Training(hosts := Hosts(4))
    run.breaks = {(3, 1)}
    run.seconds = lambda number, round: 100 if number == 2 else 2
    assert [type(each) for each in await hosts.outcomes()] == [TooFewMembers] * 3 + [type(None)]


async def test_a_site_retires_by_its_own_consent(tmp_path):
    run = Training(hosts := Hosts(4, tmp_path))
    await run.after_first_round()
    await hosts.kill(3)
    hosts.leave_out(3, at=[3])
    run.breaks = {(3, 1)}
    run.start(3)
    assert await run.end() == [ALL, [0, 1, 2], [0, 1, 2]]


async def test_a_site_that_has_lost_its_folder_is_a_newcomer_and_its_former_id_is_named(tmp_path):
    run = Training(hosts := Hosts(4, tmp_path))
    await run.after_first_round()
    await hosts.kill(3)
    former = hosts.nodes[3]
    shutil.rmtree(tmp_path / "3")
    del hosts.identities[3]
    run.start(3)
    await asyncio.sleep(30)
    assert awaited(hosts, 0) == (f"former-host3-{former.id[:10]}",) and run.means == {0: ALL}
    hosts.nodes[3] = former
    hosts.leave_out(3, at=range(3))
    assert await run.end() == [ALL, [0, 1, 2], [0, 1, 2]]
    assert len(hosts.told(NewcomerWaits)) == 1


async def test_a_renewed_key_stays_the_same_founder(tmp_path, monkeypatch):
    def signer_of(node):  # that of a seeded network hides its identity
        return next(IdentitySigner(each) for each in hosts.identities.values() if each.peer_id == node.id)

    monkeypatch.setattr(consents, "signer_of", signer_of)
    run = Training(hosts := Hosts(4, tmp_path))
    await run.after_first_round()
    await hosts.kill(3)
    hosts.identities[3] = hosts.identities[3].renewed()
    shutil.rmtree(tmp_path / "3")  # a folder belongs to one id
    run.start(3)
    assert await run.end() == [ALL] * 3


@pytest.mark.parametrize("is_leader", [False, True])
async def test_nobody_waits_for_ever_for_a_site_whose_id_cannot_return(monkeypatch, is_leader):
    place = consents.RunPlace
    monkeypatch.setattr(consents, "RunPlace", lambda *facts, is_transient: place(*facts, is_transient=True))
    run = Training(hosts := Hosts(4))
    await run.after_first_round()
    await hosts.kill(victim_and_others(hosts, is_leader)[0])
    began = now()
    for error in await hosts.outcomes():
        assert isinstance(error, TooFewMembers) and "folder=" in str(error) and "may_be_left_out" in str(error)
    assert 60 <= now() - began < 70


async def test_a_node_of_the_user_without_a_folder_is_waited_for_until_it_returns_with_another_id():
    run = Training(hosts := Hosts(4))
    await run.after_first_round()
    await hosts.kill(3)
    await asyncio.sleep(100)
    assert awaited(hosts, 0) == ("host3",)
    run.start(3)
    assert all(isinstance(error, TooFewMembers) and "folder=" in str(error) for error in await hosts.outcomes())


async def test_a_newcomer_gets_the_results_and_adds_once_it_consents(tmp_path):
    run = Training(hosts := Hosts(4, tmp_path), rounds=8)
    await run.after_first_round()
    run.start(4)
    await until(lambda: 4 in run.sums)
    assert list(run.means.values()) == [ALL] * 5 and hosts.groups[4].step >= 8
    hosts.leave_out(4, at=[4])
    assert not any(await hosts.outcomes())
    assert run.means[7] == run.sums[7] == [*ALL, 4]
    assert len(hosts.told(NewcomerWaits)) == 1 and not hosts.told(MeanMissed)


async def test_a_consenting_site_that_refuses_an_absence_holds_up_nobody_and_is_told_why(tmp_path):
    run = Training(hosts := Hosts(5, tmp_path), numbers=ALL)
    run.start(4, may_be_left_out=True)
    await run.after_first_round()
    await hosts.kill(3)
    hosts.leave_out(3, at=range(3))
    assert await run.end() == [[*ALL, 4], [0, 1, 2], [0, 1, 2]]
    assert [event.reason for event in hosts.told(MeanMissed)] == ["absence"]


@pytest.mark.parametrize("consents", [False, True])
async def test_the_weight_0_needs_consent(consents):
    async def program(group, number):
        await group.average(1.0, weight=1)
        try:
            return await group.average(float(number), weight=float(number != 3))
        except PolicyError as error:
            assert "may_be_left_out" in str(error)
            await asyncio.sleep(30)
            return await group.average(7.0, weight=1)

    hosts = Hosts(4)
    for number in ALL:
        hosts.start(number, program, may_be_left_out=consents and number == 3)
    assert await hosts.outcomes() == pytest.approx([1.0 if consents else 2.5] * 4)


async def test_an_outlier_without_consent_stops_and_the_others_wait_for_it():
    async def program(group, number):
        async for round in group.rounds(np.zeros(4), 5, outliers="skip"):
            round.state = round.state + (1e9 if (number, round.number) == (4, 3) else 1)
            await round.average()
            assert len(group.contributors) == 5

    hosts = Hosts(5)
    for number in range(5):
        hosts.start(number, program)
    await asyncio.sleep(30)
    assert isinstance(hosts.tasks.pop(4).exception(), InvalidTree)
    assert awaited(hosts, 1) == ("host4",)
    for number in ALL:
        await hosts.kill(number)


@pytest.mark.parametrize("first_round", [0, 1])
async def test_a_pooled_call_that_a_site_skips_raises_and_names_it(first_round):
    async def program(group, number):
        errors = []
        async for round in group.rounds(np.zeros(4), 2):
            if number != 3 and round.number >= first_round:
                with pytest.raises(TooFewMembers, match="lacks host3") as raised:
                    await group.sum(1)
                errors.append(raised)
            round.state = round.state + 1
            await round.average()
            assert len(group.contributors) == 4
        return len(errors)

    assert await Hosts(4).run(program, 30) == [2 - first_round] * 3 + [0]


async def test_a_finished_run_is_read_again_without_all_its_sites(tmp_path):
    async def program(group, number):
        async for round in group.rounds(np.zeros(4), 1):
            round.state = round.state + 1
            await round.average()
        return await group.sum(number)

    hosts = Hosts(4, tmp_path)
    assert await hosts.run(program) == [6] * 4
    del hosts.tasks[3]
    for number in range(3):
        hosts.start(number, program)
    assert await hosts.outcomes() == [6] * 3


# -- the first result --------------------------------------------------------------------------------------------------


async def cases(group, number):
    return await group.sum([100, 200, 300, 5000][number])


@pytest.mark.parametrize("masked", [True, False])
@pytest.mark.parametrize(("patience", "total"), [(0, 5600), (200, 5600), (40, 600)])
async def test_the_first_result_waits_for_all_listed_hosts_or_for_the_patience(masked, patience, total):
    hosts = Hosts(4, masked=masked, patience=patience)
    for number in range(3):
        hosts.start(number, cases)
    await asyncio.sleep(100)
    if total == 5600:
        hosts.start(3, cases)
    assert set(await hosts.outcomes()) == {total}


@pytest.mark.parametrize("masked", [True, False])
async def test_it_waits_for_a_host_that_has_joined_and_died(masked):
    hosts = Hosts(4, masked=masked)
    for number in ALL:
        hosts.start(number, cases if number < 3 else lambda *_: asyncio.Future())
    await asyncio.sleep(10)
    await hosts.kill(3)
    await asyncio.sleep(100)
    hosts.start(3, cases)
    assert await hosts.outcomes() == [5600] * 4


async def test_a_site_that_dies_in_the_first_training_is_a_founder():
    run = Training(hosts := Hosts(4), rounds=2)
    run.seconds = lambda number, round: 20
    await asyncio.sleep(10)
    await hosts.kill(3)
    await asyncio.sleep(100)
    assert awaited(hosts, 0) == ("host3",)
    run.start(3)
    assert await run.end() == [ALL] * 2


async def test_a_place_to_meet_holds_up_nothing():
    hosts = Hosts(3, peers=["host0"], masked=False)
    hosts.start(0, cases)
    assert await hosts.outcomes(20) == [100]
