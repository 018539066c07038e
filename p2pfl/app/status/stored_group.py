"""Makes the status of a group's member from its folder, also from one that an earlier release wrote."""

from __future__ import annotations

import json
import time
from pathlib import Path

from p2pfl.errors import ConfigError
from p2pfl.group.calls.commits import stored_state
from p2pfl.group.calls.results import GroupState
from p2pfl.group.status.round_record import latest_sum
from p2pfl.group.status.sentences import add_ending, group_about, group_privacy
from p2pfl.group.status.watching import GROUP_STATUS
from p2pfl.host.status.status import GroupSummary, NodeStatus, Phrase
from p2pfl.host.status.status_file import aged, read_status
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal

__all__ = ["group_status"]


def group_status(folder: Path) -> NodeStatus:
    """The last status that the member wrote, or else one from its votes. Raises ConfigError and JournalError."""
    try:
        saved = read_status(folder / GROUP_STATUS)
        return _rebuilt(folder) if saved is None else aged(saved, folder / GROUP_STATUS)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be read ({error.strerror}); ask as the user who runs it") from error


def _rebuilt(folder: Path) -> NodeStatus:
    """The status of the run that was written last. Its members and its leader are not known."""
    group = GroupSummary()
    status = NodeStatus(time=time.time(), utc_offset_seconds=time.localtime().tm_gmtoff, state="stopped", group=group)
    status.metric = "seconds"
    status.curve_note = "This folder has no measured value"
    written = {path: path.stat().st_mtime for path in _kept_files(folder)}
    newest = max(written, key=written.__getitem__, default=None)
    seat = None if newest is None else Journal(Folder(newest.parent), run="").intact("seat")
    if newest is None or seat is None:
        status.sentence = [Phrase("This member has not joined a run")]
        return status
    place = newest.parent
    home = place.parent if place != folder and place.name.startswith("after-loss-") else place
    state = stored_state(Journal(Folder(place), str(seat["run"]))) or GroupState()
    left = Journal(Folder(home), run="").intact("left")
    status.id = str(seat["id"])
    status.name = status.id[:10]
    status.seat = int(seat["seat"])
    status.run = "" if home == folder else home.name.rpartition("-")[0]
    status.about = group_about(status.name, is_masked=bool(seat["masked"]))
    status.privacy = group_privacy(is_masked=bool(seat["masked"]), has_folder=True)
    status.round, last = latest_sum(state)
    group.step = state.step
    group.unit = "round" if state.has_loops else "step"
    ended_loops = {} if left is None else json.loads(str(left.get("loops", "{}")))
    is_abandoned = last is not None and last.loop is not None and str(last.call.position.stage) not in ended_loops
    if left is not None and int(left["version"]) == state.version and not is_abandoned:
        status.state = "finished"
        add_ending(status, group, written[newest])
    else:
        status.sentence = [Phrase(f"Not finished, after {group.unit} {status.round:,}")]
        status.detail = "This folder has no status. If its member no longer runs, the same program continues the run."
    return status


def _kept_files(folder: Path) -> list[Path]:
    homes = [folder, *folder.glob("runs/*")]
    places = [*homes, *(place for home in homes for place in home.glob("after-loss-*"))]
    return [path for place in places if any(place.glob("kept-seat*")) for path in place.glob("kept-*")]
