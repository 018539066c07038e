"""A round that misses thousands of updates does not flood the terminal."""

import re

import pytest

from p2pfl.cli.main import main

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_twenty_missing_updates_are_named_and_the_others_are_counted(tmp_path, capsys):
    course = "digits --topology.n 101 --partition.scheme bootstrap --course.rounds 2 --course.deadline-seconds 0.08"
    words = ["simulate", *course.split(), "--network.coordinator-mbps", "100", "--runs", str(tmp_path), "--run", "run"]
    assert main(words) == 0
    printed, logged = capsys.readouterr().out, (tmp_path / "run" / "log.txt").read_text()
    for round in 1, 2:
        named = set(re.findall(rf"round {round} goes on without seat \d+", logged))
        assert len(named) > 40
        assert printed.count(f"round {round} goes on without seat") == 20
        assert re.findall(rf"round {round} goes on without more updates: (\d+) late", printed) == [str(len(named) - 20)]
