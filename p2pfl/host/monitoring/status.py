"""The status of a node or a stored run, as the live page and `p2pfl status` show it.

All sentences are written here in Python, so that the page and the terminal agree. Every text is plain text, and may
contain names that peers chose. Times are seconds since 1970; sentences show them in the time zone of the node. `None`
means that a value is not known.

`routes.py` serves these paths. Remote readers add `?token=...`, or send the token as a bearer token.

    /live           the page
    /live/status    a `NodeStatus` as JSON
    /live/events    server-sent events without a name: a whole `NodeStatus` each second
    /live/sent      a JSON list of `SentItem`, newest first, at most 1,000; `?skip=N` leaves out the newest N
    /live/runs      the stored runs; `?run=NAME` selects one, and may be repeated
"""

from typing import Literal

from msgspec import Struct, field

from p2pfl.host.monitoring.elements import DrawnResult
from p2pfl.journal.sent import SentItem

__all__ = [
    "AbsenceReason", "AbsentHost", "BudgetStatus", "ChangeKind", "CountedMember", "CurvePoint", "GroupSummary",
    "MachineStatus", "MemberChange", "MemberState", "MemberStatus", "NodeStatus", "PeerSummary", "Phrase",
    "PooledCurve", "PooledLoop", "PooledPoint", "PrivacyAnswer", "PrivacyStatus", "RunState", "TroubleRow", "Turnover",
    "Viewpoint",
]  # fmt: skip


Viewpoint = Literal["server", "edge", "client", "gossip", "none"]
"""The role of the node that reports. `none`: it has no course yet."""

RunState = Literal["starting", "running", "waiting", "finished", "stopped"]
"""`starting`: before the first round. `waiting`: a round needs a missing node. `stopped`: the run ended early."""

MemberState = Literal["training", "sending", "here", "missing", "idle", "unknown"]
"""Where a member's update of this round is. `idle`: it was not asked for one. `unknown`: this node cannot see it."""


class Phrase(Struct, frozen=True):
    """A part of a sentence. The parts are joined without spaces."""

    text: str
    urgent: bool = False
    """It names somebody who is missing."""


class TroubleRow(Struct, frozen=True, kw_only=True):
    """One problem, and what to do about it."""

    key: str
    """The same for as long as the problem lasts."""
    kind: Literal["missing", "warning", "over"]
    """`over`: it ended within the last minute, as in "Tartu is back"."""
    title: str
    note: str = ""
    """For example "since 02:41, 34 min"."""
    meaning: str = ""
    advice: str = ""
    command: str = ""


class MemberStatus(Struct, kw_only=True):
    """One node of the course."""

    seat: int
    """Negative for a host of a group that has no seat."""
    name: str
    id: str = ""
    state: MemberState = "unknown"
    own: bool = False
    """It is the node that reports."""
    link: Literal["direct", "relayed", "none"] = "none"
    since: float | None = None
    """When the link to it began, or, without a link, when it ended."""
    carrier: str = ""
    """The name of the node that carries a relayed link."""
    carrier_seat: int | None = None
    progress: float | None = None
    """The share of the update that is transferred, from 0 to 1, while it is `sending`."""
    weight: float | None = None
    """The weight of its latest update in the mean. Only ratios between members matter."""
    parent: int | None = None
    """The seat through which its updates reach the middle: its edge server, or in gossip the next node on the way."""
    distance: int = 1
    """The number of steps to the middle. Neighbours and direct clients have 1."""
    took_part: list[tuple[int, int]] = []
    """Finished rounds with its update, as ranges (first, last). Only the latest ranges are kept."""
    missed: list[tuple[int, int]] = []
    """Finished rounds that lacked its update, in the same form."""
    leads: bool = False
    """Among peers: it is the leader."""
    slow: bool = False
    """Among peers, or in a script's course: it takes much longer than the others."""
    left_out: bool = False
    """Among peers: it is alive, but in none of the latest sums."""
    awaited: bool = False
    """In a group: the others wait for it."""
    note: str = ""
    """In a group: why it does not take part, in a few words."""


class PeerSummary(Struct, frozen=True, kw_only=True):
    """The peers of a course among peers, as this one sees them."""

    leader: int | None
    """Its seat."""
    alive: int
    may_fail: int
    """The further peers that may fail at once. Negative if too many have failed."""
    quorum: int
    """The votes that commit a round."""
    fewest: int
    """The fewest updates with which a round can end."""


AbsenceReason = Literal["unlinked", "outside", "elsewhere", "settings", "tree", "policy", "disk", "idle"]


class AbsentHost(Struct, frozen=True, kw_only=True):
    """A host that a group goes on without."""

    name: str
    reason: AbsenceReason
    """`outside`: it is linked, but has not joined. `elsewhere`: it is in another run. `idle`: it makes no call."""
    id: str = ""
    address: str = ""
    """Its place in `peers`, if that is known."""


class PooledPoint(Struct, frozen=True):
    """The value of a pooled number in one round, or outside of rounds in one step."""

    round: int
    value: float
    without: str = ""
    """The members that are not in this value."""


class PooledCurve(Struct, frozen=True):
    """A number that a group has pooled, by its name in `group.history`."""

    name: str
    points: list[PooledPoint]
    """At most 240. A longer curve keeps the lowest and the highest of each stretch of rounds, and the latest."""


class CountedMember(Struct, frozen=True):
    """The means, or outside of rounds the steps with numbers, that have or lack a member."""

    name: str
    took_part: list[tuple[int, int]]
    """As ranges (first, last). Only the latest ranges are kept."""
    missed: list[tuple[int, int]]


class PooledLoop(Struct, frozen=True):
    """The history of one loop of rounds, or of the calls outside of rounds."""

    loop: int | None
    """From 1; unknown for the calls outside of rounds."""
    last: int
    """The latest round or step."""
    curves: list[PooledCurve]
    """The 200 that were pooled last, with losses first."""
    members: list[CountedMember]
    models: str = ""
    """The models that its numbers describe, if the sites have no global one."""
    gaps: list[tuple[int, int]] = []
    """The ranges of rounds that the reporting site has missed. No line is drawn across them."""


class GroupSummary(Struct, kw_only=True):
    """The things that only the member of a `Group` has."""

    is_member: bool = False
    """Whether the group has been entered."""
    unit: Literal["round", "step"] = "step"
    """The things that the status counts as rounds, from 1: those of the latest loop, or else the group's sums."""
    step: int = 0
    """The number of the group's sums and means."""
    leader: str = ""
    """Its name; empty during an election."""
    waits_for: list[str] = []
    """The names of the hosts that hold up the others."""
    left_out: list[AbsentHost] = []
    means: int = 0
    """The means of the latest loop, or else the group's sums, that `counted` covers."""
    counted: dict[str, int] = {}
    """The number of those that have each member's value, by name."""


ChangeKind = Literal["joined", "left", "lost", "parted"]
"""`left`: with a goodbye. `parted`: it is still there, but the overlay has given up the link."""


class MemberChange(Struct, frozen=True):
    """A node has come or gone."""

    time: float
    round: int
    kind: ChangeKind
    seat: int
    text: str
    """For example "Tartu was lost"."""


class Turnover(Struct, frozen=True, kw_only=True):
    """The changing neighbours, or clients, of a node in an open course."""

    title: str
    """The nodes that `present` counts: "neighbours" or "clients"."""
    present: int
    totals: str
    """The changes since this node started, for example "9 came, 2 left, 1 was lost"."""
    changes: list[MemberChange] = []
    """The latest few, newest first."""
    former: list[MemberStatus] = []
    """The latest few nodes that have gone, with their rounds."""


class CurvePoint(Struct, frozen=True):
    """The value of `NodeStatus.metric` after one round."""

    round: int
    value: float
    low: float | None = None
    """The value for the worst served tenth of the clients."""
    high: float | None = None


class BudgetStatus(Struct, frozen=True, kw_only=True):
    """The privacy budget. All values are epsilons that include earlier runs with the same data."""

    spent: float
    limit: float | None = None
    earlier: float = 0.0
    """What was spent before this run."""
    round: int = 0
    """The last round that `spent` includes."""
    steps: list[float] = []
    """The value after each round, past and planned. A long run has evenly spaced rounds only."""
    rounds_left: int | None = None
    """The further rounds that the limit allows, if it ends the run early."""


class PrivacyAnswer(Struct, frozen=True):
    """A short answer, and a line that explains it."""

    answer: str = "Not known"
    detail: str = ""


class PrivacyStatus(Struct, frozen=True, kw_only=True):
    """The things that have left this host, the readers of an update, and the spent budget."""

    left: PrivacyAnswer = field(default_factory=PrivacyAnswer)
    readers: PrivacyAnswer = field(default_factory=PrivacyAnswer)
    spent: PrivacyAnswer = field(default_factory=PrivacyAnswer)
    budget: BudgetStatus | None = None
    sent: list[SentItem] = []
    """The latest items, newest first. `/live/sent` has all."""
    sent_count: int = 0
    sent_since: float | None = None


class MachineStatus(Struct, frozen=True, kw_only=True):
    """The traffic, disk and memory of the node's process."""

    sent_bytes: int | None = None
    received_bytes: int | None = None
    disk_free_bytes: int | None = None
    memory_bytes: int | None = None
    memory_total_bytes: int | None = None


class NodeStatus(Struct, kw_only=True):
    """All that one node knows about how its run stands."""

    time: float
    """When this status was made."""
    utc_offset_seconds: int = 0
    """The time zone of the times in sentences."""
    run: str = ""
    """The name of the run."""
    about: str = ""
    """For example "12 nodes train one model, each on its own data. Seen from the server."."""
    name: str = ""
    id: str = ""
    seat: int | None = None
    view: Viewpoint = "none"
    simulated: bool = False
    state: RunState = "starting"
    sentence: list[Phrase] = []
    detail: str = ""
    """The line below the sentence."""
    result: DrawnResult | None = None
    """The tables and pictures of a method on tables that has ended."""
    verdict: list[str] = []
    """The sentences of the verdict of a stored run. Those that warn begin with "WARNING: "."""
    command: str = ""
    """Before the start, and all the time in an open course: what the others type to join."""
    troubles: list[TroubleRow] = []
    """The most urgent first."""
    round: int = 0
    """The current round, or the last one of a run that has ended. 0 before the start."""
    rounds: int | None = None
    round_started: float | None = None
    last_round_ended: float | None = None
    ends: float | None = None
    """When the run ended, or will end at its present pace."""
    here: int = 0
    """The updates of this round that have arrived, of `expected`. The round can end with `needed` of them."""
    expected: int = 0
    needed: int | None = None
    round_text: str = ""
    """This round in one sentence: "8 of 12 updates are here; Rostock and Lübeck are training."."""
    coordinator: MemberStatus | None = None
    """At a client or an edge server: the node that gets its updates."""
    members: list[MemberStatus] = []
    """All but the node in the middle, by seat. At a client that is the server, and one member is `own`.
    Among peers there is no middle, so these are all peers.
    """
    peers: PeerSummary | None = None
    """Only in a course among peers, and in a group."""
    group: GroupSummary | None = None
    """Only in a group."""
    pooled: list[PooledLoop] = []
    """A script's curves, in any topology: its latest 16 loops, newest first, and then its calls outside of rounds."""
    turnover: Turnover | None = None
    """Only in an open course, and not at a client."""
    spectral_gap: float | None = None
    """Of the weights with which models were really mixed; the latest value of that metric."""
    metric: str = "accuracy"
    curve_title: str = ""
    """What the curve shows, for example "Accuracy of this node's own model"."""
    curve: list[CurvePoint] = []
    """A long run has only some of its rounds here, and always the latest."""
    curve_note: str = ""
    """Why the curve is empty, for example "The first value comes after round 5"."""
    privacy: PrivacyStatus = field(default_factory=PrivacyStatus)
    machine: MachineStatus = field(default_factory=MachineStatus)
    latest: str = ""
    """The last thing that happened, at `latest_time`."""
    latest_time: float | None = None
