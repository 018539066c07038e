"""Each healthy and each mistaken script, among peers, on a star and on a ring."""

import logging
from importlib import import_module
from pathlib import Path

import pytest

from p2pfl.errors import PolicyError
from p2pfl.privacy.gate import stored_words
from tests.script.course_backend.gate.kit import TOPOLOGIES, Script, Trial

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::FutureWarning"),  # Lightning uses what torch will remove
    pytest.mark.filterwarnings("ignore:.*does not have many workers:UserWarning"),
]
MODULES = [import_module(f"{__package__}.{file.stem}") for file in sorted(Path(__file__).parent.glob("rows_*.py"))]
ROWS = [
    row
    for module in MODULES
    for name, row in vars(module).items()
    if isinstance(row, type) and issubclass(row, Script) and row.__module__ == module.__name__ and name[0] != "_"
]


def at_its_size(row, topology):
    """A ring keeps all sites, since each of three would have the same mean."""
    if topology == "ring" or not (row.word or row.error):
        return row
    return type(row.__name__, (row,), {"sites": row.fewest_sites})


def cells(is_wanted):
    found = []
    for row in filter(is_wanted, ROWS):
        for topology in TOPOLOGIES:
            if topology not in row.exempt:
                name = f"{row.__module__.rpartition('rows_')[2]}-{row.__name__}-{topology}"
                found.append(pytest.param(at_its_size(row, topology), topology, id=name))
    return pytest.mark.parametrize(("row", "topology"), found)


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING and "p2pfl" in each.name]


@cells(lambda row: not (row.word or row.error))
def test_a_healthy_script_is_right_and_prints_no_warning(row, topology, monkeypatch, caplog):
    scripts = Trial(row, topology).run(monkeypatch)
    assert not warnings_in(caplog)
    row.check(scripts)


@cells(lambda row: row.word or row.error)
def test_a_mistaken_script_stops_before_its_value_leaves(row, topology, monkeypatch):
    trial = Trial(row, topology)
    with pytest.raises(row.error or PolicyError) as raised:
        trial.run(monkeypatch)
    assert row.phrase in str(raised.value)
    assert row.word is None or raised.value.rules == (row.word,)
    assert trial.stopped and trial.stopped <= {*row.culprits}
    assert all(trial.scripts[index].has_gone_wrong for index in trial.stopped)
    assert not trial.tapped


@cells(lambda row: row.word)
def test_an_accepted_word_is_stored_and_prints_nothing(row, topology, monkeypatch, caplog, tmp_path):
    trial = Trial(row, topology)
    trial.run(monkeypatch, tmp_path / "run", accept=[row.word])
    assert not warnings_in(caplog)
    assert trial.tapped, "the tap sees the values that a stop holds back"
    files = tmp_path.rglob("accepted.txt")
    stored = {(file.relative_to(tmp_path).parts[1], word) for file in files for word in stored_words(file.parent)}
    if topology == "ring":
        stored -= {(f"site-{index}", "unmasked") for index in range(row.sites)}
    assert stored and stored <= {(f"site-{index}", row.word) for index in row.culprits}
