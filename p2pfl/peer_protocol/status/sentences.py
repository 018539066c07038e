"""Words the status of a group's member: the sentence that says how the run stands, and the lines around it."""

from collections.abc import Sequence

from p2pfl.host.monitoring.answers import NO_NOISE, SUMS_SHOW
from p2pfl.host.monitoring.status import GroupSummary, MemberStatus, NodeStatus, Phrase, PrivacyAnswer, PrivacyStatus
from p2pfl.host.monitoring.words import as_sentence, clock, counted, listed, round_of, short
from p2pfl.peer_protocol.calls.history import SHORTAGE_WORDS
from p2pfl.peer_protocol.status.census import PeerCensus
from p2pfl.peer_protocol.status.script import LoopEnding
from p2pfl.sums.known_hosts import LIST_THE_HOSTS

__all__ = ["add_ending", "add_sentences", "group_about", "group_privacy"]

_NAMED = 3  # members that the sentence names
_EARLY_ENDS: dict[LoopEnding | None, str] = {
    "finish": "A site has called group.finish(). ",
    "break": "The scripts have left the loop early. ",
}


def group_about(name: str, *, is_masked: bool) -> str:
    """The line above the sentence. `name`: that of the member."""
    how = "with masked sums" if is_masked else "without masks"
    return f"A group of equal peers, {how}. Seen from {short(name)}."


def group_privacy(*, is_masked: bool, has_folder: bool, trusts_leader: bool = False) -> PrivacyStatus:
    """The answers for a script without RecordNoise."""
    record = "sent.jsonl in this site's folder lists each message."
    if not has_folder:
        record = "Without a folder, no message is recorded."
    if not is_masked:
        readers = PrivacyAnswer("The leader", "Any site can become the leader.")
        return PrivacyStatus(left=PrivacyAnswer("Values without masks", record), readers=readers, spent=NO_NOISE)
    readers = PrivacyAnswer("Any site, as far as sums show it", f"Others learn each sum. {SUMS_SHOW}")
    if trusts_leader:
        cause = as_sentence(f"too few hosts are known here; {LIST_THE_HOSTS}")
        readers = PrivacyAnswer("A leader that cheats", f"{cause} {readers.detail}")
    left = PrivacyAnswer("Masked values", f"First weights travel without a mask. {record}")
    return PrivacyStatus(left=left, readers=readers, spent=NO_NOISE)


def add_sentences(
    status: NodeStatus, group: GroupSummary, census: PeerCensus | None, waits: str, *, is_after_loop: bool
) -> None:
    """Fill in the texts of a member that runs. `waits`: that for which its node has waited longest."""
    own_wait = waits and as_sentence(f"this site waits for {waits}")
    awaited = [member for member in status.members if member.awaited]
    if census is None or not group.is_member:
        status.sentence = [Phrase("Waiting for "), *_names(awaited)] if awaited else [Phrase("Joining the group")]
        status.detail = own_wait
        return
    current = f"{group.unit} {round_of(status.round, status.rounds)}".capitalize()
    waiting = "The group" if is_after_loop else current
    if awaited:
        status.sentence = [Phrase(f"{waiting} waits for "), *_names(awaited)]
    elif census.leader is None:
        status.sentence = [Phrase(f"{waiting} waits for a leader")]
    elif status.state == "waiting":
        status.sentence = [Phrase(f"{waiting} waits for more sites")]
    else:
        verb = "is over" if is_after_loop else "is going on"
        status.sentence = [Phrase(f"{current} {verb}. "), *_presence(status, census)]
    names = {member.seat: "this site" if member.own else member.name for member in status.members}
    leader = census.leader_words(lambda seat: names.get(seat, group.leader))
    parts = [f"Now {leader}; {census.margin_words()}.", as_sentence(census.need_words())]
    if status.state == "waiting":
        parts.append(own_wait)
    elif status.ends is not None:
        parts.append(f"At this pace the rounds end at about {clock(status.ends)}.")
    status.detail = " ".join(filter(None, parts))
    status.round_text = as_sentence(census.alive_words())


def add_ending(status: NodeStatus, group: GroupSummary, moment: float, ending: LoopEnding | None = None) -> None:
    """Fill in the texts of a member that has ended at this moment. `ending`: that of its last loop."""
    done = counted(status.round, group.unit)
    if status.rounds and status.round < status.rounds:
        done = f"{status.round:,} of {counted(status.rounds, group.unit)}"
    if ending in SHORTAGE_WORDS:
        cause, cure = SHORTAGE_WORDS[ending]
        status.state = "stopped"
        status.sentence = [Phrase(f"Unfinished since {clock(moment)}, after {done}")]
        status.detail = f"Too few sites were left for a mean: {cause}. To go on, {cure}."
    elif status.state != "finished":
        status.sentence = [Phrase(f"Stopped at {clock(moment)}, after {done}")]
        status.detail = "Its program has failed or was stopped. The same program with this folder continues the run."
    elif ending == "break alone":
        status.sentence = [Phrase(f"Left at {clock(moment)}, after {done}")]
        status.detail = (
            "Its script has left the loop before the others. If they were too few to go on, the run is unfinished, "
            "and starting all again continues it."
        )
    else:
        status.sentence = [Phrase(f"Finished at {clock(moment)}, after {done}")]
        status.detail = f"{_EARLY_ENDS.get(ending, '')}This site has left the group in order."


def _presence(status: NodeStatus, census: PeerCensus) -> list[Phrase]:
    absent = [member for member in status.members if member.left_out or member.state == "missing"]
    if not absent:
        return [Phrase(as_sentence(census.alive_words()))]
    verb = "is" if len(absent) == 1 else "are"
    state = "left out" if any(member.left_out for member in absent) else "missing"
    return [*_names(absent), Phrase(f" {verb} {state}.")]


def _names(members: Sequence[MemberStatus]) -> list[Phrase]:
    return [Phrase(listed([member.name for member in members], _NAMED), urgent=True)]
