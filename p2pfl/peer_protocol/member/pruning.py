"""Deletes the copies of a model that a member keeps only while it runs.

Each file can go by itself, so a crash in between leaves a run that opens and resumes. Votes and pledges always stay.
"""

from pathlib import Path

from p2pfl.consensus.snapshots import Snapshot
from p2pfl.consensus.voter import VOTE, Voter
from p2pfl.errors import JournalError
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.peer_protocol.calls.byte_arrays import ByteArrays
from p2pfl.peer_protocol.calls.commits import loss_of_state
from p2pfl.peer_protocol.member.older_models import older_models_in
from p2pfl.peer_protocol.member.runs import places_in
from p2pfl.system.atomic import sync

__all__ = ["prune_run"]


def prune_run(home: Path, *, may_resume: bool) -> None:
    """Prune a run whose process has ended. Raises JournalError and OSError.

    A run that has lost its last state stays whole, since an older model may be all that is left of it.
    """
    place = places_in(home)[-1]
    spare = _spare_held_files(place)
    spare += (model.path for model in older_models_in(home) if not model.precedes_accident)
    if not may_resume:
        spare += home.glob("*local-state-*")  # also a hidden part that a kill has left
    for path in set(place.glob("kept-held-*")).difference(spare):
        sync(path)  # a killed member may have synced only the copy that goes now
    for path in spare:
        path.unlink(missing_ok=True)


def _spare_held_files(place: Path) -> list[Path]:
    """Those that no vote needs. After a restart, the group may still commit a state that this member has accepted."""
    journal = Journal(Folder(place), run="")
    vote = journal.intact(VOTE)
    voter = None if vote is None else Voter.restored(journal.run, vote)
    if voter is None or voter.committed is None:
        return []
    voted = [each for each in (voter.committed, voter.accepted) if each is not None]
    states = journal.held.states({each.aggregate_hash for each in voted})
    files = {Snapshot.of(ByteArrays(), state).manifest.hash: file for file, state in states.items()}
    if voter.committed.state not in files:
        raise JournalError(loss_of_state(journal))
    wanted = [files[each.state] for each in voted if each.state in files]
    return [place / file for file in journal.held.spare(wanted)]
