"""Reading stored paces. Whole runs: tests/rounds/election/test_progress.py."""

import pytest

from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.node.waits.lateness import CallPace, MemberPace
from p2pfl.node.waits.pace import Pace, PaceSummary
from p2pfl.rounds.server.pace_store import PaceStore

STORED = '{"a":{"pace":{"calls":{"Train":{"count":2,"recent":[9.0],"longest":8.0}}},"owed":"Train"}}'


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ({"paces": STORED}, {"a": PaceSummary(MemberPace({"Train": CallPace(2, (9.0,), 8.0)}), "Train")}),
        ({"paces": STORED.replace("9.0", "-9.0")}, {}),
        ({"paces": STORED[:20]}, {}),
        ({"other": 1}, {}),
    ],
)
async def test_only_sound_paces_are_read(tmp_path, state, expected):
    journal = Journal(Folder(tmp_path), "run")
    await journal.keep("paces", state)
    pace = Pace()
    PaceStore(pace, journal)
    assert pace.summaries() == expected
