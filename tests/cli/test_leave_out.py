"""`p2pfl leave-out` finds the run in each kind of folder, and the site by each of its names."""

import os
import re
import subprocess
import sys

import msgspec
import pytest

from p2pfl.cli import leave_out
from p2pfl.cli.main import main
from p2pfl.course.runs.script_folders import course_home
from p2pfl.journal.disk import Folder
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.peer_protocol.member.runs import home_in
from p2pfl.studies.trainings.plan import CHILD
from p2pfl.sums.absence_rule import StoredConsents
from p2pfl.sums.absences.left_out import OWN, read_left_out

NORTH, EAST, WEST = "aaaa1111bbbb", "aaaa2222cccc", "dddd3333eeee"
NAMES = {NORTH: "north", EAST: "east", WEST: "west"}
ADDRESSES = {NORTH: "lab:7700", EAST: "lab:7701", WEST: "far:7700"}


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(leave_out, "_READ_SECONDS", 0)
    monkeypatch.setattr(leave_out, "_PASS_SECONDS", 0)


async def stored(home, **changes):
    home.mkdir(parents=True, exist_ok=True)
    consents = StoredConsents(**{"names": NAMES, "addresses": ADDRESSES, "site": NORTH} | changes)
    await Journal(Folder(home), "").keep(JournalEntry.CONSENTS, {"consents": msgspec.json.encode(consents).decode()})
    return home


def typed(*words):
    return main(["leave-out", *map(str, words)])


@pytest.mark.parametrize("word", ["west", "far:7700", "far", "dddd", WEST])
async def test_a_site_goes_by_its_name_its_address_or_its_id(word, tmp_path, capsys):
    await stored(tmp_path)
    assert typed(tmp_path, word) == 0
    assert read_left_out(tmp_path) == {WEST}
    assert "west (dddd3333ee). That exposes it" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("word", "cause"),
    [("wset", "no site.*north"), ("d", "no site"), ("aaaa", "several"), ("lab", "several"), ("north", "this site")],
)
async def test_one_wrong_word_leaves_out_nobody(word, cause, tmp_path, capsys):
    await stored(tmp_path)
    assert typed(tmp_path, "west", word) == 2
    assert re.search(cause, capsys.readouterr().err)
    assert not read_left_out(tmp_path)


async def test_a_name_cannot_stand_in_for_the_id_of_another_site(tmp_path):
    await stored(tmp_path, names=NAMES | {EAST: "dddd3333"})
    assert typed(tmp_path, "dddd3333") == 2


@pytest.mark.parametrize("home_of", [home_in, course_home, lambda folder, run: home_in(folder / CHILD, run)])
async def test_the_run_is_the_named_one_or_else_the_latest(home_of, tmp_path):
    first, second = [await stored(home_of(tmp_path, name)) for name in ("Fold 1", "Fold 2")]
    os.utime(first / "kept-consents.safetensors", (0, 0))
    assert typed(tmp_path, "west") == typed(tmp_path, "east", "--run", "Fold 1") == 0
    assert (read_left_out(first), read_left_out(second)) == ({EAST}, {WEST})
    assert typed(tmp_path, "west", "--run", "Fold 3") == 2


async def test_a_launched_run_leaves_a_site_out_at_all_others(tmp_path):
    homes = [await stored(tmp_path / f"site-{index}" / "state", site=site) for index, site in enumerate(NAMES)]
    assert typed(tmp_path, "west") == 0
    assert [read_left_out(home) for home in homes] == [{WEST}, {WEST}, set()]


@pytest.mark.parametrize("words", [(), ("west",)])
async def test_a_server_and_a_folder_without_a_masked_run_are_refused(words, tmp_path, capsys):
    assert typed(tmp_path / "missing", *words) == typed(tmp_path, *words) == 2
    await stored(tmp_path, site="")
    assert typed(tmp_path, *words) == 2 and "server" in capsys.readouterr().err
    assert not read_left_out(tmp_path)


async def test_the_own_consent_succeeds_only_if_it_is_passed_on_or_the_node_is_down(tmp_path, capsys):
    await stored(tmp_path)
    assert typed(tmp_path) == 0 and "not running" in capsys.readouterr().out
    assert read_left_out(tmp_path) == {OWN}
    await stored(tmp_path, signatures={NORTH: "signed"})
    assert typed(tmp_path) == 1
    await stored(tmp_path, signatures={NORTH: "signed"}, is_passed_on=True)
    assert typed(tmp_path) == 0 and "can stop" in capsys.readouterr().out


@pytest.mark.slow
async def test_the_command_needs_no_torch(tmp_path):
    await stored(tmp_path)
    program = "import sys; sys.modules['torch'] = None; from p2pfl.cli.main import run; run()"
    subprocess.run([sys.executable, "-c", program, "leave-out", tmp_path, "west"], check=True)  # noqa: ASYNC221 - alone
    assert read_left_out(tmp_path) == {WEST}
