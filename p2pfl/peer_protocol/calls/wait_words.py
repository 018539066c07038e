"""Words for what the leader of a group waits for."""

from collections.abc import Mapping, Sequence

from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.choice import CallChoice
from p2pfl.peer_protocol.calls.wait_rule import Activity
from p2pfl.text import joined, some

__all__ = ["words_for_members", "words_for_too_few"]


def words_for_too_few(choice: CallChoice, missing: Sequence[str]) -> str:
    """Words for the wait of a step whose callers are too few. `missing`: the names of the members that could help."""
    fewest = max(choice.fewest, *(report.fewest for report in choice.callers.values()))
    adding = sum(report.status.phase not in ("watching", "withdrawn") for report in choice.callers.values())
    whom = f"{some(missing)} to return, or a new site" if missing else "more sites"
    return f"{whom}: {adding} call {choice.call} with a weight, and a masked sum needs {fewest}"


def words_for_members(awaited: Mapping[Peer, Activity], patience: float) -> str:
    """Words for the wait for these members."""
    missing = [peer.name for peer, activity in awaited.items() if activity == "is missing"]
    others = [peer.name for peer, activity in awaited.items() if activity != "is missing"]
    returning = f"to return, with patience={patience:g}" if patience else "to return"
    waits = {returning: missing, "to call the group": others}
    return ", and for ".join(f"{joined(names)} {purpose}" for purpose, names in waits.items() if names)
