"""The messages with which the leader of a group makes a step out of its members' calls."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import numpy as np

from p2pfl.wire.arrays import UNNAMED
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import TensorSpec

__all__ = [
    "BeginSum",
    "CallStatus",
    "FetchTree",
    "FirstTree",
    "GiveUpSums",
    "MemberKeys",
    "Operation",
    "PlainTree",
    "RefuseTree",
    "ReportStatus",
    "StateVersion",
    "TakeLatest",
    "bytes_spec",
    "kind_of",
]  # fmt: skip

Operation = Literal["start_from", "average", "sum"]
FlatBytes = np.ndarray[tuple[int], np.dtype[np.uint8]]  # the wire refuses other dtypes and dimensions


def kind_of(operation: Operation, layout: str) -> str:
    """The name under which a group keeps the latest result of such a call. `layout`: the digest of its tree's."""
    return f"{'sum' if operation == 'sum' else 'mean'}-{layout}"


@dataclass(frozen=True, slots=True)
class CallStatus:
    """The state of a member's call.

    `working`: it has none yet, and is waited for. `away`: it has none that the step could use. `ready`: its value can
    be added. `passing`: its value is stale, so it only waits for the result.
    """

    phase: Literal["working", "away", "ready", "passing"]
    version: int  # the number of results that the member knows
    call: str = ""  # a random name
    operation: Operation = "average"
    layout: str = ""  # the digest

    @property
    def kind(self) -> str:
        """See `kind_of`."""
        return kind_of(self.operation, self.layout)


class StateVersion(Message, tag="group/noted", reveals=Reveals.NOTHING):
    """The answer to requests that need no other. `version`: the number of results that the sender knows."""

    version: int


class ReportStatus(Request[StateVersion], tag="group/status", reveals=Reveals.CALL):
    """Tells the leader of each change of the sender's call."""

    term: int
    """That of the leader. Each new one gets a new report."""
    status: CallStatus
    layout: FlatBytes
    """That of the call's tree; empty if the group has a result of this kind."""
    fewest: int
    """The fewest members of a sum that the sender accepts."""
    sessions: list[str]
    """The sessions that the call's value has entered."""
    revealed: str
    """The last session that the sender has helped to reveal."""


class MemberKeys(Message, tag="group/keys", reveals=Reveals.NOTHING):
    """The answer to BeginSum: signed keys for the session; empty if the call has ended meanwhile."""

    keys: bytes
    signature: str


class BeginSum(Request[MemberKeys], tag="group/begin", reveals=Reveals.NOTHING, task="join the sum"):
    """Put the value of this call into a new session; sums/masked/messages.py has the further stages."""

    session: str
    call: str
    version: int


class PlainTree(Message, tag="group/plain", reveals=Reveals.UPDATE):
    """The answer to FetchTree, in a group without masks."""

    content: FlatBytes
    weight: float


class FirstTree(Message, tag="group/first", reveals=Reveals.FIRST_MODEL):
    """The answer to FetchTree for a call of `start_from`."""

    content: FlatBytes


class FetchTree(Request[PlainTree | FirstTree], tag="group/fetch", reveals=Reveals.NOTHING, task="send its values"):
    """Asks for the value of this call, without a mask."""

    call: str


class TakeLatest(Request[StateVersion], tag="group/latest", reveals=Reveals.NOTHING):
    """No step can be made while this call passes. End it with the latest result."""

    call: str


class RefuseTree(Request[StateVersion], tag="group/refuse", reveals=Reveals.CALL):
    """This call differs from those of the others, which have this operation and layout."""

    call: str
    operation: Operation
    layout: FlatBytes


class GiveUpSums(Request[StateVersion], tag="group/lost", reveals=Reveals.NOTHING):
    """These sessions have failed while they were being revealed. End a call whose value is in one of them.

    Without masks, a call is named in place of a session.
    """

    sessions: list[str]
    reason: str


def bytes_spec(size: int) -> TensorSpec:
    """So many FlatBytes, for `Node.expect`."""
    return TensorSpec(UNNAMED, "u8", (size,))
