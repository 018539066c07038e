"""A masked star waits for a site that has not consented to being left out; test_contract.py has the usual faults."""

import asyncio
import math
import shutil
from collections import defaultdict
from contextlib import suppress

import numpy as np
import pytest

import p2pfl
from p2pfl.course.runs.script_folders import course_home
from p2pfl.errors import P2pflError, SumLost, TooFewMembers
from p2pfl.script.course_backend.pooling.call_sum import CallSum
from p2pfl.script.simulation.wiring import signer_of
from p2pfl.sums.absences.exchange import ConsentExchange
from p2pfl.sums.absences.left_out import OWN, store_left_out
from p2pfl.sums.absences.notices import NewcomerWaits, SiteAwaited, SiteWasLeftOut
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.stance import MemberPlan
from tests.script.course_backend import users_nodes
from tests.script.course_backend.test_contract import Script, cut_off, inside, rounds_in
from tests.script.course_backend.test_events import Witness
from tests.script.course_backend.test_policies import Tap
from tests.script.course_backend.users_nodes import OnUsersNodes, host_index, new_group
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
STAR = OnUsersNodes("star")
IDS = [signer_of(0, index).peer_id for index in range(5)]
OTHERS = {0, 1, 2}


def now():
    return asyncio.get_running_loop().time()


class Operated(Script):
    """Keeps each site's events with their times, and its error. `orders`: a time, a site, and whom it leaves out."""

    def __init__(self, folder, orders=(), **options):
        super().__init__(STAR, **options)
        self.folder = folder
        self.orders = [*orders]
        self.events = defaultdict(list)
        self.errors = {}

    def run(self):
        return super().run(folder=self.folder)

    def state(self, index):
        return self.folder / f"site-{index}" / "state"

    async def site(self):
        while self.orders:
            time, index, whom = self.orders.pop()
            asyncio.get_running_loop().call_at(time, store_left_out, course_home(self.state(index), ""), whom)
        try:
            return await super().site()
        except (TooFewMembers, SumLost) as error:
            self.errors[host_index()] = now(), error
            return None

    async def pool(self, group, key, number):
        if key == "before":
            group.node.observe(Witness(_Timed(self.events[group.index])))
        await self.call(group, key, number)

    async def call(self, group, key, number):
        await super().pool(group, key, number)

    def told(self, index, kind):
        return [(time, event) for time, event in self.events[index] if isinstance(event, kind)]


class _Timed:
    def __init__(self, events):
        self.append = lambda event: events.append((now(), event))


@pytest.fixture(autouse=True)
def eager_exchanges(monkeypatch):
    """On virtual time, a node reads its folder only while its run waits. A host always does."""
    monkeypatch.setattr(ConsentExchange, "_next_look", property(lambda self: now() + 1))
    monkeypatch.setattr(users_nodes, "_STALL_SECONDS", 1500)
    monkeypatch.setattr(users_nodes, "_PARTING_SECONDS", 700)


def sites_by_round(model):
    return [inside(row) for row in model]


class Slow(Operated):
    """Site 3 works for 30 seconds before each call, in which the others wait."""

    async def call(self, group, key, number):
        await asyncio.sleep(30 * (group.index == 3))
        await super().call(group, key, number)


# -- waiting, and the ways on ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("death", [10, 35, 60, 130], ids=["before the loop", "training", "call", "after the loop"])
def test_the_others_name_a_dead_site_and_go_on_once_all_have_left_it_out(death, tmp_path):
    orders = [(300, 0, IDS[3]), (300, 1, IDS[3]), (400, 2, IDS[3])]
    script = Slow(tmp_path, orders, rounds=2, **outage(tmp_path, f"3,{death},0"))
    assert rounds_in(script.run()[0]) == 2
    assert script.pooled("after") == OTHERS and script.spans["after"][1] > 400
    for index in OTHERS:
        ((time, first),) = script.told(index, SiteAwaited)
        assert death < time < death + 10 and first.sites == ("site-3",)
        assert first.words.endswith(f"run at site-0, site-1 and site-2: p2pfl leave-out {script.state(index)} site-3")
    assert set(script.starts.values()) == {1}


def test_a_call_names_a_hung_site_but_not_a_slow_one(tmp_path):
    class Hanging(Slow):
        async def call(self, group, key, number):
            await asyncio.sleep(1e6 * ((group.index, key) == (3, 2)))
            await super().call(group, key, number)

    script = Hanging(tmp_path, [(1000, index, IDS[3]) for index in OTHERS])
    script.run()
    [(time, awaited), *_] = script.told(0, SiteAwaited)
    assert script.spans[2][0] + 60 < time < 1000 and awaited.step == "group.sum"
    assert script.pooled(2) == OTHERS and 1000 < script.spans[2][1] < 1005


def test_sites_that_restart_do_not_pass_a_call_that_a_missing_one_may_still_make(tmp_path):
    class CutOff(Slow):
        async def call(self, group, key, number):
            if (group.index, key) == (3, 0):
                cut_off(group.node, seconds=200)
            await super().call(group, key, number)

    restarts = (f"{index},{change}" for change in ("50,0", "51,1") for index in OTHERS)
    script = CutOff(tmp_path, rounds=2, **outage(tmp_path, *restarts))
    script.run()
    assert not script.errors and script.pooled(0) == script.sites


def test_a_site_that_was_left_out_rejoins_and_is_told(tmp_path):
    orders = [(100, index, IDS[3]) for index in OTHERS]
    script = Operated(tmp_path, orders, rounds=6, **outage(tmp_path, "3,15,0", "3,125,1"))
    rounds = sites_by_round(script.run()[3])
    assert rounds[1] == OTHERS and rounds[-1] == script.sites
    assert [event.sites for _, event in script.told(3, SiteWasLeftOut)] == [("site-0", "site-1", "site-2")]


def test_a_site_retires_by_its_own_consent(tmp_path):
    script = Operated(tmp_path, [(12, 3, OWN)], **outage(tmp_path, "3,17,0"))
    assert sites_by_round(script.run()[0]) == [script.sites, OTHERS, OTHERS]
    assert not script.told(0, SiteAwaited)


def test_the_server_cannot_leave_a_site_out_for_the_others(tmp_path):
    class AtServer(Operated):
        async def after(self, group, round):
            store_left_out(course_home(tmp_path / "server" / "state", ""), IDS[3])

    script = AtServer(tmp_path, rounds=2, **outage(tmp_path, "3,17,0", "server,50,0", "server,55,1", "3,300,1"))
    assert sites_by_round(script.run()[0]) == [script.sites] * 2


def test_gone_leaves_a_site_out(tmp_path, monkeypatch):
    def with_gone(site, honest=users_nodes._Site.new_group, **arguments):
        return honest(site, **arguments, gone=[IDS[3][:10]] * (now() > 100 and site.index >= 0))

    monkeypatch.setattr(users_nodes._Site, "new_group", with_gone)
    restarts = (f"{index},{change}" for change in ("100,0", "101,1") for index in OTHERS)
    script = Operated(tmp_path, rounds=2, **outage(tmp_path, "3,17,0", *restarts))
    assert sites_by_round(script.run()[0]) == [script.sites, OTHERS]


def test_two_sites_without_consent_wait_for_a_third_that_was_in_all_their_sums(tmp_path):
    trace = outage(tmp_path, "3,17,0", "3,70,1", "2,90,0", "2,600,1")
    script = Operated(tmp_path, rounds=8, consents={2, 3}, **trace)
    rounds = sites_by_round(script.run()[0])
    assert OTHERS in rounds and all(each >= OTHERS for each in rounds)
    assert "let site-0 and site-1 consent" in script.told(0, SiteAwaited)[-1][1].words


# -- waits that would never end ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_calls", [False, True])
def test_after_break_the_others_raise_and_name_the_command(has_calls, tmp_path):
    class Leaving(Operated):
        async def call(self, group, key, number):
            if has_calls:
                await super().call(group, key, number)

        async def after(self, group, round):
            return "break" if group.index == 3 else None

    script = Leaving(tmp_path)
    script.run()
    for index in OTHERS:
        time, error = script.errors[index]
        assert 70 < time < 100 and str(error).endswith(f"p2pfl leave-out {script.state(index)} site-3")
    assert 1 not in script.means


def test_a_loop_that_has_raised_leaves_its_run_unfinished_even_if_the_script_goes_on(tmp_path, caplog):
    async def site():
        async with new_group() as group:
            with suppress(TooFewMembers):
                async for round in group.rounds(np.zeros(1, np.float32), 3):
                    await round.average()
                    if group.index == 3:
                        break

    users_nodes.run_sites(STAR, site, {"nodes": 4, "topology.family": "star"}, folder=tmp_path)
    p2pfl.load_run(tmp_path / "server" / "state")
    assert "unfinished" in caplog.text


@pytest.mark.parametrize("death", [10, 35, 60], ids=["before the loop", "training", "call"])
@pytest.mark.parametrize("patience", [0, 200])
def test_nobody_waits_for_ever_for_a_site_without_a_folder(death, patience, tmp_path, monkeypatch):
    def without_folder(site, honest=users_nodes._Site.new_group, **arguments):
        return honest(site, **arguments, **({"folder": None} if site.index == 3 else {}))

    monkeypatch.setattr(users_nodes._Site, "new_group", without_folder)
    restart = ("server,70,0", "server,71,1") * (death == 35)  # the server must remember it
    script = Slow(tmp_path, patience=patience, **outage(tmp_path, f"3,{death},0", *restart))
    script.run()
    for index in OTHERS:
        time, error = script.errors[index]
        assert 0 <= time - death - max(60, patience) < 45
        assert all(words in str(error) for words in ("site-3", "folder=", "may_be_left_out"))


@pytest.mark.parametrize("key", ["before", 0, "after"])
def test_a_call_that_a_site_skips_raises_and_names_it(key, tmp_path):
    class Skipping(Operated):
        async def call(self, group, at, number):
            if (group.index, at) != (3, key):
                await super().call(group, at, number)

    script = Skipping(tmp_path, rounds=2)
    script.run()
    assert all("has no result without site-3" in str(script.errors[index][1]) for index in OTHERS)
    assert key not in script.calls


# -- the first result, and newcomers -----------------------------------------------------------------------------------


@pytest.mark.parametrize("is_masked", [True, False])
@pytest.mark.parametrize(("patience", "first"), [(0, {0, 1, 2, 3}), (math.inf, {0, 1, 2, 3}), (100, OTHERS)])
def test_the_first_result_waits_for_all_sites_or_for_the_patience(is_masked, patience, first, tmp_path):
    late = outage(tmp_path, "3,0.004,0", "3,600,1")
    script = Operated(tmp_path, rounds=1, patience=patience, consents=True, unmasked=not is_masked, **late)
    assert sites_by_round(script.run()[0]) == [first] and script.pooled("before") == first


def test_a_newcomer_gets_the_results_and_adds_once_it_has_consented(tmp_path):
    late = outage(tmp_path, "3,0.004,0", "3,45,1")
    script = Operated(tmp_path, [(105, 3, OWN)], rounds=7, **late, **{"course.min_clients": 3})
    rounds = sites_by_round(script.run()[3])
    assert rounds[:4] == [OTHERS] * 4 and rounds[-1] == script.sites
    assert script.calls[2][3].contributors == OTHERS and not script.calls[2][3].counted
    assert len(script.told(3, NewcomerWaits)) == 1 and not script.told(0, SiteAwaited)


def test_a_site_that_has_lost_its_folder_is_a_newcomer_and_its_former_id_must_be_left_out(tmp_path, monkeypatch):
    def with_gone(site, honest=users_nodes._Site.new_group, **arguments):
        if site.index == 3 and now() > 100:
            shutil.rmtree(script.state(3))
        return honest(site, **arguments, gone=[IDS[3][:10]] * (now() > 50 and site.index < 0))

    monkeypatch.setattr(users_nodes._Site, "new_group", with_gone)
    monkeypatch.setattr(users_nodes, "signer_of", lambda _, index: signer_of(int(index == 3 and now() > 100), index))
    trace = outage(tmp_path, "3,17,0", "server,60,0", "server,61,1", "3,110,1")
    script = Operated(tmp_path, [*((300, index, IDS[3]) for index in OTHERS), (200, 3, OWN)], **trace)
    assert rounds_in(script.run()[3]) == 3 and script.spans["after"][1] > 300
    assert script.told(0, SiteAwaited)[-1][1].sites == (f"former-{IDS[3][:10]}",)
    assert signer_of(1, 3).peer_id in script.ids and script.pooled("after") == script.sites


# -- a sum whose shares are lost ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("do_they_return", [True, False])
def test_a_call_is_made_again_by_the_same_sites_and_is_lost_only_without_them(do_they_return, tmp_path, monkeypatch):
    async def only_two_reveal(self, requests, take, ask=CallSum.ask):
        is_first_reveal = "HoldAndReveal" in {type(each).__name__ for each in requests.values()} and 5 < now() < 20
        if not is_first_reveal:
            return await ask(self, requests, take)
        await ask(self, {peer: each for peer, each in requests.items() if peer.id in IDS[:2]}, take)
        return await asyncio.sleep(25 - now())

    monkeypatch.setattr(CallSum, "ask", only_two_reveal)
    trace = outage(tmp_path, "2,20,0", "3,20,0", "4,20,0", "2,30,1", "3,30,1", *["4,300,1"] * do_they_return)
    script = Operated(tmp_path, rounds=1, nodes=5, consents=not do_they_return, **trace)
    script.run()
    if do_they_return:
        assert script.pooled(0) == script.sites and not script.errors
    else:
        assert isinstance(script.errors[0][1], SumLost)


# -- a server that cheats ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["update", "pooled"])
@pytest.mark.parametrize("cheat", ["leaves it out", "calls it dead", "calls another dead", "calls it a founder"])
@pytest.mark.parametrize("consents", [False, True], ids=["no consent", "consent"])
def test_a_server_that_cheats_gets_no_sum_that_shows_a_site_without_consent(kind, cheat, consents, monkeypatch):
    """All other sites consent. With the consent of site 3 too, each cheat gets its sum."""
    tap = Tap(monkeypatch, taps_neighbourhoods=False)
    is_new = cheat == "calls it a founder"
    dead = {"calls it dead": IDS[3], "calls another dead": IDS[1]}.get(cheat)

    def plan(self, present):
        is_out = now() < 5 if is_new else now() > 5 and cheat == "leaves it out"
        return MemberPlan(frozenset(present) - ({IDS[3]} if is_out else set()))

    async def take_words(self, peer, masked, take=MaskedSum._take_words):
        if now() < 5 or peer.id != dead:
            await take(self, peer, masked)

    async def site():
        with suppress(P2pflError, TimeoutError):
            async with asyncio.timeout(60), new_group(may_be_left_out=consents or host_index() != 3) as group:
                await group.sum(1)
                await asyncio.sleep(10)
                if kind == "pooled":
                    await group.sum(2)
                    raise TimeoutError
                async for round in group.rounds(np.zeros(1, np.float32), 1):
                    round.state += 1
                    await round.average()

    monkeypatch.setattr(ConsentExchange, "plan", plan)
    monkeypatch.setattr(ConsentExchange, "needs_whole_list", lambda self, members: False)
    monkeypatch.setattr(MaskedSum, "_take_words", take_words)
    p2pfl.simulate(site, nodes=5, train_seconds=1, settings={"topology.family": "star"})
    first, *later = tap.unmasked.values()
    assert first == set(IDS) - ({IDS[3]} if is_new else set())
    assert any(each != first for each in later) == consents
