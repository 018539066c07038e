"""Each recipe is killed at each place, among peers and on a star. It ends as its unbroken run does, or it stops.

Once a process has optax or Keras, each loop over a pytree needs `local=`, and `gc.freeze()` lasts too. So those rows
have a process each, which runs own_process.py with their module in the environment.
"""

import logging
import os
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

from p2pfl.errors import PolicyError
from tests.script.restarts.kit import PLACES, TOPOLOGIES, VICTIM, Recipe, Trial, by_hand

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),  # Keras on torch's tensors
]
ROUNDING = 1e-4  # masked sums round, and Adam enlarges that
CHOICE = "RESTART_ROWS"
MODULES = [import_module(f"{__package__}.rows_{name}") for name in os.getenv(CHOICE, "schedules optimizers").split()]
ROWS = [
    row
    for module in MODULES
    for name, row in vars(module).items()
    if isinstance(row, type) and issubclass(row, Recipe) and row.__module__ == module.__name__ and name[0] != "_"
]


def cells():
    found = []
    for row in ROWS:
        places = PLACES[:1] if row.stops_at_first_start else PLACES
        pairs = [(topology, place) for topology in TOPOLOGIES for place in places]
        for pair in pairs:
            found.append(pytest.param(row, *pair, id="-".join([row.__name__, *pair])))
    return pytest.mark.parametrize(("row", "topology", "place"), found)


def distance(first, second):
    assert first.keys() == second.keys()
    return max(np.abs(first[name] - second[name]).max() for name in first)


def is_complaint(record):
    """The others may rightly warn that they wait for the victim."""
    text = record.getMessage()
    is_warning = record.levelno >= logging.WARNING and f"lacks site-{VICTIM}" not in text
    return "p2pfl" in record.name and (is_warning or "local state" in text or "is dropped" in text)


def check_numbers(trial):
    results, updates = by_hand(trial.row)
    assert trial.updates, "the tap sees them"
    for number, weights in trial.updates:
        assert distance(weights, updates[number]) < ROUNDING, f"a changed update has left in round {number}"
    if not trial.stopped:
        assert max(map(distance, trial.results, results, strict=True)) < ROUNDING


@cells()
def test_a_killed_recipe_ends_as_a_hand_written_run_or_stops(row, topology, place, caplog, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.INFO, "p2pfl")
    trial = Trial(row, topology, place)
    if row.stop and place != "behind_loop":
        with pytest.raises(PolicyError, match=row.stop) as raised:
            trial.run()
        assert raised.value.rules == ("unsaved_state",)
    else:
        trial.run()
        assert not [each.getMessage() for each in caplog.records if is_complaint(each)]
    if row.stops_at_first_start:
        assert len(trial.starts) == 1 and not trial.updates
    else:
        assert trial.starts[0] == trial.target and len(trial.starts) == 2, "the kill has fallen where it should"
        assert trial.stopped <= {VICTIM}
        check_numbers(trial)


@pytest.mark.parametrize("topology", TOPOLOGIES)
@pytest.mark.parametrize("row", [row for row in ROWS if not row.stops_at_first_start])
def test_an_unbroken_run_ends_so_too(row, topology):
    check_numbers(Trial(row, topology).run())


@pytest.mark.parametrize("row", ROWS)
def test_a_recipe_would_show_a_lost_state(row):
    change = max(map(distance, by_hand(row)[0], by_hand(row, forgets=True)[0], strict=True))
    assert change > 10 * ROUNDING if row.has_state else change == 0


def test_each_recipe_that_stops_has_a_mended_form():
    for row in ROWS:
        assert not row.stop or any(each.stop is None and each.__base__ is row for each in ROWS), row


@pytest.mark.parametrize(("rows", "library"), [("jax", "flax"), ("keras", "keras"), ("frozen", "torch")])
def test_the_rows_with_a_process_of_their_own(rows, library, tmp_path):
    if find_spec(library) is None:
        pytest.skip(f"needs {library}")
    tests = Path(__file__).with_name("own_process.py")
    command = [sys.executable, "-m", "pytest", tests, "--basetemp", tmp_path / "inner"]
    subprocess.run(command, env=os.environ | {CHOICE: rows, "KERAS_BACKEND": "torch"}, check=True)
