"""How hosts come into a course, on virtual time. With real processes it is in tests/end_to_end/test_end_to_end.py."""

import asyncio
import shutil
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import Config, course_hash, from_mapping, to_mapping
from p2pfl.course.hosting.course_text import check_model, text_of
from p2pfl.course.hosting.enrolment import Enrolled, Enrolment
from p2pfl.course.hosting.joining import driver
from p2pfl.course.hosting.joining.offers import CourseText, FetchCourse
from p2pfl.course.hosting.joining.resume import OpenRun, begin
from p2pfl.course.hosting.joining.seats import Join
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.runs.run_folder import unfinished
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError
from p2pfl.journal.journal import Commit
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from p2pfl.privacy.ledger import Limit
from p2pfl.terminal.console import Display
from tests.course.traps import Trap
from tests.node.kit import QUIET, make

pytestmark = pytest.mark.slow
WRITTEN = Path(__file__).parents[2] / "privacy" / "ledgers"  # by nodes of p2pfl 0.1.0
CONFIG = from_mapping({"course": {"name": "fedavg"}, "topology": {"n": 3}, "data": {"subsample": 0.05}})


class Site:
    """Hosts in one process, each with a base of run folders."""

    def __init__(self, base: Path, config: Config[Any] = CONFIG) -> None:
        self.config = config
        self.network = MemoryNetwork()
        self.base = base
        self.lines: list[str] = []
        self.code: driver.OwnCode | None = None  # of all hosts but the hub

    def node(self, name: str) -> Node:
        node = make(self.network, name, listen=name, peers=[] if name == "hub" else ["hub"], settings=QUIET)
        node.dispatch.expecting = True
        return node

    async def enrol(self, node: Node, data: LocalData = LocalData(), **options: object) -> Enrolled:  # noqa: B008 - frozen
        own = {"runs": self.base / node.id, "peers": () if node.id == "hub" else ("hub",)}
        own |= {"unmasked": True, "min_rows": 1, **options}  # some tables here have two rows
        display = Display(as_json=False, total=1)
        display.line = self.lines.append  # type: ignore[method-assign]  # what a person would read
        config, code = (self.config, None) if node.id == "hub" else (None, self.code)
        enrolled = await Enrolment(node, NodeOptions(**own), config, data, display, code=code).enrol()  # type: ignore[arg-type]  # by name
        node.add(enrolled.courier)
        await node.members.announce(seat=enrolled.kept.mark.seat, run=enrolled.kept.mark.run)
        return enrolled


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def end(*enrolled: Enrolled) -> None:
    """As the end of a process does it."""
    for each in enrolled:
        each.close()


async def test_all_who_join_play_the_same_run_in_seats_of_their_own(site: Site) -> None:
    async with site.node("hub") as hub, site.node("a") as a, site.node("b") as b:
        first = await site.enrol(hub)
        others = [await site.enrol(node) for node in (a, b)]
        assert {each.kept.mark.run for each in (first, *others)} == {first.kept.mark.run}
        assert [each.kept.mark.seat for each in (first, *others)] == [0, 1, 2]
        assert first.kept.mark.course == course_hash(CONFIG)
        end(first, *others)
    (told,) = {line for line in site.lines if line.startswith("course ")}
    assert told == f"course fedavg {course_hash(CONFIG)[:8]}: topology.n=3 data.subsample=0.05"


async def test_who_is_interrupted_while_its_run_folder_is_made_leaves_it_free(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[OpenRun] = []
    cancelled = threading.Event()

    def interrupted(*given: Any) -> OpenRun:
        made.append(begin(*given))
        loop.call_soon_threadsafe(enrolling.cancel)
        loop.call_soon_threadsafe(cancelled.set)
        cancelled.wait(10)
        return made[0]

    monkeypatch.setattr(driver, "begin", interrupted)
    async with site.node("hub") as hub:
        loop = asyncio.get_running_loop()
        enrolling = asyncio.create_task(site.enrol(hub))
        with pytest.raises(asyncio.CancelledError):
            await enrolling
    assert unfinished(site.base / "hub", "hub") == (made[0].folder.path, made[0].mark), "another could go on with it"


async def test_who_was_killed_goes_on_with_its_run_in_its_seat_without_being_seated_anew(site: Site) -> None:
    async with site.node("hub") as hub:
        first = await site.enrol(hub)
        async with site.node("a") as a:
            before = await site.enrol(a)
            await before.kept.journal.commit(Commit(4, {"params": torch.ones(2)}))
            end(before)
        async with site.node("a") as again:
            after = await site.enrol(again)
        assert (after.kept.mark, after.kept.folder.path) == (before.kept.mark, before.kept.folder.path)
        last = after.kept.journal.last()
        assert last is not None
        assert last.rounds == 4
        assert any("resuming" in line and "after round 4" in line for line in site.lines)
        end(first, after)


async def test_who_has_rounds_goes_on_although_nobody_is_there_who_has_the_course(site: Site) -> None:
    """All others are through, or the first node is lost for good."""
    async with site.node("hub") as hub, site.node("a") as a, site.node("b") as b:
        first, before, without = await site.enrol(hub), await site.enrol(a), await site.enrol(b)
        await before.kept.journal.commit(Commit(4, {"params": torch.ones(2)}))
        end(first, before, without)
    site.network, loop = MemoryNetwork(), asyncio.get_running_loop()
    async with site.node("a") as again:
        began = loop.time()
        after = await site.enrol(again)
        assert loop.time() - began == pytest.approx(15, abs=1)
        assert (after.kept.mark, after.kept.folder.path) == (before.kept.mark, before.kept.folder.path)
        assert after.setup.config == before.setup.config
        async with make(site.network, "b", peers=["a"], settings=QUIET) as other:
            joined = await site.enrol(other)
            assert joined.kept.mark == without.kept.mark, "who has no rounds waits, and goes on with it"
        end(after, joined)


async def test_who_was_killed_when_the_run_was_over_needs_nobody_to_go_on(site: Site) -> None:
    async with site.node("hub") as hub, site.node("a") as a:
        first, before = await site.enrol(hub), await site.enrol(a)
        await before.kept.journal.commit(Commit(4, {"params": torch.ones(2)}, final=True))
        end(first, before)
    site.network = MemoryNetwork()
    async with site.node("a") as again:
        after = await site.enrol(again)
        assert (after.kept.mark, after.kept.folder.path) == (before.kept.mark, before.kept.folder.path)
        assert after.setup.config == before.setup.config
        end(after)


async def test_a_first_node_that_was_killed_knows_run_and_seats(site: Site) -> None:
    async with site.node("hub") as hub, site.node("a") as a:
        before = await site.enrol(hub)
        joined = await site.enrol(a)
        end(before, joined)
    site.network = MemoryNetwork()
    async with site.node("hub") as hub, site.node("b") as b:
        after = await site.enrol(hub)
        assert after.kept.mark.run == before.kept.mark.run
        await b.linked()
        seated = await b.peers[0].ask(Join(course_hash(CONFIG), "b", None))
        assert seated.seat == 2, "seat 1 is kept for a"
        end(after)


async def test_the_seat_of_who_has_lost_its_key_is_given_to_another(site: Site) -> None:
    async with site.node("hub") as hub, site.node("a") as a:
        end(await site.enrol(hub), await site.enrol(a))
    for name, options, seat in (("b", {}, 2), ("c", {"gone": ("a",)}, 1)):
        site.network = MemoryNetwork()
        async with site.node("hub") as hub, site.node(name) as newcomer:
            after, joined = await site.enrol(hub, **options), await site.enrol(newcomer)
            end(after, joined)
            assert joined.kept.mark.seat == seat


async def test_fresh_begins_anew(site: Site) -> None:
    async with site.node("hub") as hub:
        end(before := await site.enrol(hub))
    async with site.node("hub") as hub:
        end(after := await site.enrol(hub, fresh=True))
    assert after.kept.mark.run != before.kept.mark.run
    assert after.kept.folder.path != before.kept.folder.path


async def test_a_run_that_ended_is_over(site: Site) -> None:
    async with site.node("hub") as hub:
        before = await site.enrol(hub)
        end(before)
        before.kept.folder.end()
    async with site.node("hub") as hub:
        end(after := await site.enrol(hub))
    assert after.kept.mark.run != before.kept.mark.run


def noised(mode: str, seed: int = 42) -> Config[Any]:
    course, privacy = {"name": "fedavg", "weights": "equal"}, {"mode": mode, "noise_multiplier": 1.0}
    return from_mapping({**to_mapping(CONFIG), "seed": seed, "course": course, "privacy": privacy})


async def test_what_is_spent_of_own_data_is_kept_over_all_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither another seed, which draws another part of the data, nor another folder gives a new budget."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    spent = []
    for seed in (1, 2):
        (folder := tmp_path / f"work-{seed}").mkdir()
        monkeypatch.chdir(folder)
        site = Site(folder, noised("ldp", seed))
        async with site.node("hub") as hub, site.node("a") as a:
            first = await site.enrol(hub)
            other = await site.enrol(a, epsilon_max=9.0)
            budgets, seat = other.setup.budgets, other.kept.mark.seat
            account = budgets.account(seat, other.setup.shards[seat], other.kept.mark.run)
            account.charge(0)
            spent.append(account.ledger.spent.mu_squared)
            assert account.ledger.limit == Limit(9.0)
        end(first, other)
    assert spent == [1.0, 2.0]
    (ledger,) = (tmp_path / "home" / "p2pfl" / "privacy").iterdir()  # the server adds no noise, and has none
    assert ledger.name == "data-default.ledger"


async def test_a_resumed_course_brings_its_charges_to_a_new_ledger(tmp_path: Path) -> None:
    site = Site(tmp_path, noised("ldp"))
    for round, ledgers in enumerate(["old", "new", "old"]):
        async with site.node("hub") as hub, site.node("a") as a:
            enrolled = [await site.enrol(node, privacy_ledgers=tmp_path / ledgers) for node in (hub, a)]
            [account] = enrolled[1].setup.budgets.accounts.values()
            assert len(account.ledger.of(account.run)) == round
            if round < 2:
                account.charge(round)
            end(*enrolled)


async def test_a_host_says_once_that_earlier_charges_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(WRITTEN, tmp_path / ".p2pfl" / "privacy")
    site = Site(tmp_path, noised("ldp"))
    async with site.node("hub") as hub, site.node("a") as a:
        enrolled = [await site.enrol(node, privacy_ledgers=tmp_path / "new") for node in (hub, a)]
        assert enrolled[1].setup.budgets.report().rounds == 3
        end(*enrolled)
    assert sum("3 rounds that were charged in" in line for line in site.lines) == 1


@pytest.mark.smoke
async def test_a_host_with_a_limit_trusts_no_coordinator_that_a_peer_names(tmp_path: Path) -> None:
    """It may have the course file itself. Then its user has chosen to."""
    site, own = Site(tmp_path, noised("cdp")), {"privacy_ledgers": tmp_path / "ledgers"}
    async with site.node("hub") as hub, site.node("a") as a, site.node("b") as b:
        first = await site.enrol(hub, **own)
        with pytest.raises(ConfigError, match=r"its server would see this host's updates without noise"):
            await site.enrol(a, epsilon_max=9.0, **own)
        end(first, await site.enrol(b, **own))


async def test_a_host_with_a_limit_does_not_join_without_noise(site: Site) -> None:
    async with site.node("hub") as hub:
        with pytest.raises(ConfigError, match=r"epsilon_max, but privacy\.mode of the course is 'plain'"):
            await site.enrol(hub, epsilon_max=1.0)


async def test_who_has_other_frozen_weights_does_not_join(tmp_path: Path, monkeypatch) -> None:
    """As from another revision of a pretrained model. What trains is sent, and may be anything."""
    code = tmp_path / "mine.py"
    text = """import os
from torch import nn
def net(input_shape, outputs):
    frozen = nn.Linear(64, 8).requires_grad_(False)
    nn.init.constant_(frozen.weight, float(os.environ["REVISION"]))
    return nn.Sequential(nn.Flatten(), frozen, nn.Linear(8, outputs))
"""
    site = Site(tmp_path, from_mapping({**to_mapping(CONFIG), "model": {"name": f"{code}:net"}}))
    async with site.node("hub") as hub, site.node("a") as a, site.node("b") as b:
        code.write_text(text)
        monkeypatch.setenv("REVISION", "0.1")
        first = await site.enrol(hub)
        other = await site.enrol(a, code=(f"{code}:net",))
        monkeypatch.setenv("REVISION", "0.125")
        with pytest.raises(ConfigError, match=r"the frozen weights of model .* differ: \w{8} on this host, "):
            await site.enrol(b, code=(f"{code}:net",))
        end(first, other)


async def test_damage_is_told(site: Site) -> None:
    async with site.node("hub") as hub:
        before = await site.enrol(hub)
        await before.kept.journal.commit(Commit(1, {"round": 1}))
        await before.kept.journal.commit(Commit(2, {"round": 2}))
        end(before)
    for name in ("round-000002.safetensors", "kept-seats.safetensors"):
        (before.kept.folder.path / name).write_bytes(b"torn")
    async with site.node("hub") as hub:
        after = await site.enrol(hub)
        end(after)
    assert any("after round 1" in line for line in site.lines)
    for name in ("round-000002", "kept-seats"):
        assert any(line.startswith(f"WARNING: {name}.safetensors is skipped") for line in site.lines)


def test_where_a_host_keeps_its_files_is_no_part_of_the_course() -> None:
    course = {"course": {"name": "fedavg"}, "partition": {"scheme": "own"}}
    here, there = (from_mapping(course | {"data": {"source": source}}) for source in ("/data/a.csv", "./b.csv"))
    assert course_hash(here) == course_hash(there)
    assert course_hash(here) != course_hash(from_mapping(course | {"data": {"source": "digits"}}))


@pytest.mark.parametrize("field", ["model.name", "course.name"])
async def test_a_peers_course_runs_code_of_this_host_only_with_its_users_word(tmp_path: Path, field: str) -> None:
    """Also with data of its own, and after a restart."""
    trap, data, table = Trap(tmp_path / "mine.py"), LocalData("digits"), field.partition(".")[0]
    code = trap.algorithm if table == "course" else trap.model
    site = Site(tmp_path, from_mapping({**to_mapping(CONFIG), table: {"name": code}}))
    async with site.node("hub") as hub, site.node("a") as a:
        first = await site.enrol(hub)
        trap.arm()
        for local in (LocalData(), data):
            with pytest.raises(ConfigError, match=rf"the peer's course has {field} '{code}' .code .*--code {code}"):
                await site.enrol(a, local)
        assert not trap.ran
        before = await site.enrol(a, data, code=(code,), accept=("other_code",))  # arming has changed the file
        assert trap.ran
        await before.kept.journal.commit(Commit(4, {"params": torch.ones(2)}))
        end(first, before)
    for final in (False, True):
        site.network = MemoryNetwork()
        trap.arm()
        async with site.node("a") as again:
            with pytest.raises(ConfigError, match=rf"the peer's course has {field} .* --code {code}"):
                await site.enrol(again, data)
            assert not trap.ran
            after = await site.enrol(again, data, code=(code,))
            assert after.kept.mark == before.kept.mark
            await after.kept.journal.commit(Commit(5, {"params": torch.ones(2)}, final=not final))
            end(after)


def test_hosts_with_another_model_are_told_so(tmp_path: Path) -> None:
    def course_of(name: str, lines: str) -> tuple[Setup, CourseText]:
        (tmp_path / name).write_text(lines)
        setup = prepare(replace(CONFIG, data=replace(CONFIG.data, source=str(tmp_path / name))))
        return setup, text_of(setup, "hub", "run", DataSchema())

    rows = "".join(f"{age},{age % 7},{'ill' if age % 2 else 'well'}\n" for age in range(20, 60))
    setup, course = course_of("a.csv", f"age,iron,label\n{rows}")
    check_model(setup, course)
    with pytest.raises(ConfigError, match="another number of features or classes"):
        check_model(course_of("b.csv", "age,label\n" + "1,ill\n2,well\n" * 20)[0], course)


async def test_hosts_agree_on_columns_and_classes_by_their_names(tmp_path: Path) -> None:
    rows = [(age, age % 7, "ill" if age % 2 else "well") for age in range(20, 60)]
    files = {
        "hub": ["age,iron,label", *(f"{age},{iron},{label}" for age, iron, label in rows)],
        "a": ["iron,label,age", *(f"{iron},{label},{age}" for age, iron, label in rows)],
        "b": ["age,iron,label", *(f"{age},{iron},{label}ish" for age, iron, label in rows)],
    }
    for name, lines in files.items():
        (tmp_path / f"{name}.csv").write_text("\n".join(lines))
    plain = to_mapping(CONFIG)
    data = {**plain["data"], "source": str(tmp_path / "hub.csv"), "prepare": "alone"}
    site = Site(tmp_path, from_mapping({**plain, "data": data, "partition": {"scheme": "own"}}))
    async with site.node("hub") as hub, site.node("a") as a, site.node("b") as b:
        first = await site.enrol(hub)
        same = await site.enrol(a, LocalData(str(tmp_path / "a.csv")))
        assert same.setup.dataset.features == ("age", "iron")
        assert torch.equal(same.setup.dataset.x, first.setup.dataset.x)
        with pytest.raises(ConfigError, match=r"classes 'illish', 'wellish', but the hub has only 'ill', 'well'"):
            await site.enrol(b, LocalData(str(tmp_path / "b.csv")))
        end(first, same)


async def test_a_host_may_have_another_name_for_the_label(tmp_path: Path) -> None:
    rows = "61,9,ill\n40,8,well\n" * 20
    (tmp_path / "hub.csv").write_text(f"age,iron,diagnosis\n{rows}")
    (tmp_path / "a.csv").write_text(f"age,iron,Diagnose\n{rows}")
    data = {"source": str(tmp_path / "hub.csv"), "label": "diagnosis", "prepare": "alone"}
    site = Site(tmp_path, from_mapping(to_mapping(CONFIG) | {"data": data, "partition": {"scheme": "own"}}))
    async with site.node("hub") as hub, site.node("a") as a:
        first = await site.enrol(hub)
        with pytest.raises(ConfigError, match="diagnosis"):
            await site.enrol(a, LocalData(str(tmp_path / "a.csv")))
        other = await site.enrol(a, LocalData(str(tmp_path / "a.csv"), "Diagnose"))
        assert other.setup.dataset.features == ("age", "iron")
        assert other.kept.mark.course == first.kept.mark.course == course_hash(other.setup.config)
        end(first, other)


@pytest.mark.parametrize("scheme", ["iid", "own"])
async def test_the_first_host_may_have_no_data(tmp_path: Path, scheme: str) -> None:
    """Its model is made for what the first client describes, also after a restart with no client there."""
    tables = {"course": {"name": "fedavg", "evaluate": "clients"}, "partition": {"scheme": scheme}}
    site = Site(tmp_path, from_mapping({**to_mapping(CONFIG), **tables}))
    async with site.node("hub") as hub, site.node("a") as a, site.node("b") as b:
        async with asyncio.TaskGroup() as group:
            enrolling = [group.create_task(site.enrol(node, without_data=node is hub)) for node in (hub, a, b)]
        first, *others = [each.result() for each in enrolling]
        assert not first.setup.shards
        for each in others:
            assert torch.equal(each.setup.model.initial, first.setup.model.initial)
            assert len(each.setup.shards[each.kept.mark.seat])
        end(first, *others)
    assert "--without-data is given: this node starts without data; the model is tested on the clients" in site.lines
    site.network = MemoryNetwork()
    async with site.node("hub") as hub:
        after = await site.enrol(hub, without_data=True)
        assert after.kept.mark == first.kept.mark and after.setup.config == first.setup.config
        assert torch.equal(after.setup.model.initial, first.setup.model.initial)
        end(after)


@pytest.mark.parametrize("older", [False, True])
async def test_a_run_scales_features_as_it_did_when_it_began(tmp_path: Path, older: bool) -> None:
    """One that an older p2pfl began did not, and is still found by the same course file."""
    rows = "".join(f"{age},{age % 7},{'ill' if age % 2 else 'well'}\n" for age in range(20, 60))
    (tmp_path / "hub.csv").write_text(f"age,iron,label\n{rows}")
    plain = to_mapping(CONFIG)
    data = {**plain["data"], "source": str(tmp_path / "hub.csv"), "subsample": 1.0, "prepare": "alone"}
    site = Site(tmp_path, from_mapping({**plain, "data": data, "partition": {"scheme": "own"}}))
    asked = from_mapping({**to_mapping(site.config), "data": {**data, "standardise": True}})
    assert course_hash(asked) != course_hash(site.config)
    async with site.node("hub") as hub:
        before = await site.enrol(hub)
        end(before)
    if older:
        (before.kept.folder.path / "kept-agreement.safetensors").unlink()
    else:  # what has come since does not count
        (tmp_path / "hub.csv").write_text(f"age,iron,label\n{rows}999,3,ill\n")
    site.network = MemoryNetwork()
    async with site.node("hub") as hub:
        after = await site.enrol(hub)
        end(after)
    assert after.kept.mark == before.kept.mark and before.setup.dataset.scaling is not None
    assert after.setup.dataset.scaling == (None if older else before.setup.dataset.scaling)


@pytest.mark.parametrize(("algorithm", "needed"), [("fedavg", False), ("dpsgd", True), ("fedper", True)])
async def test_existing_weights_are_needed_where_no_server_sends_them(
    algorithm: str, needed: bool, tmp_path: Path
) -> None:
    tables = {"topology": {"n": 3}, "data": {"subsample": 0.05}}
    first = prepare(from_mapping({"course": {"name": "fedavg"}, "seed": 5, **tables}))
    weights = {name: tensor.clone() for name, tensor in first.model.module.state_dict().items()}
    save_file(weights, tmp_path / "first.safetensors")
    start = str(tmp_path / "first.safetensors")
    site = Site(tmp_path, from_mapping({"course": {"name": algorithm}, "model": {"start": start}, **tables}))
    async with site.node("hub") as hub, site.node("a") as a, site.node("b") as b:
        enrolled = [await site.enrol(hub), await site.enrol(a, LocalData(start=start))]
        assert torch.equal(enrolled[1].setup.model.initial, first.model.initial)
        if needed:
            with pytest.raises(ConfigError, match=r"weights that each host needs.*--model\.start FILE"):
                await site.enrol(b)
        else:
            enrolled.append(await site.enrol(b))
        [peer] = await a.linked(1)
        assert start not in (await peer.ask(FetchCourse())).text  # the place of a file is nobody else's business
        end(*enrolled)
