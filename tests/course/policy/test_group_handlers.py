"""Each handler of a masked group is called by a stranger, by a member that does not lead, and by the leader.

The stranger is linked, and has no seat. All three know the real requests of the sum, with its session and tickets.
"""

import asyncio
import math
from contextlib import asynccontextmanager
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.consensus.ending import Conclude
from p2pfl.consensus.held_sums import FetchClosedSum, HoldAndReveal
from p2pfl.errors import RemoteError
from p2pfl.peer_protocol.calls.absentees import AskIntent
from p2pfl.peer_protocol.calls.caller import GroupCaller
from p2pfl.peer_protocol.calls.departures import Departures
from p2pfl.peer_protocol.calls.incomplete import MissingCallers, SeatsMissing
from p2pfl.peer_protocol.calls.outlier_news import SittingOut
from p2pfl.peer_protocol.calls.step_members import StepMembers
from p2pfl.peer_protocol.calls.step_messages import (
    AskLoop,
    BeginSum,
    CheckMembers,
    EndCall,
    FetchTree,
    GiveUpSums,
    JudgeCall,
    RefuseTree,
    ReportStatus,
    RunRound,
    SitOut,
)
from p2pfl.peer_protocol.calls.steps import StepLeader
from p2pfl.peer_protocol.member.admission import Admit, Admitter
from p2pfl.peer_protocol.member.forks import CommittedPast, ComparePasts, ForkWatch
from p2pfl.peer_protocol.member.index_table import IndexClaim
from p2pfl.peer_protocol.member.indexes import ClaimIndex, IndexKeeper
from p2pfl.peer_protocol.status.attendance import GroupAttendance, NoteExcuse
from p2pfl.peer_protocol.status.roll_call import GroupRollCall, NoteRoll
from p2pfl.sums.masked.messages import Confirm, Mask, MeasureExtents, Reveal, Share
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.outliers import Excess
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.sliced import pieces, slicing
from p2pfl.sums.sliced.messages import AddSlice, AwaitSlice, FetchPiece, FetchSlice, SlicesAdded
from p2pfl.sums.sliced.pieces import PieceSlicer
from p2pfl.wire.codec import decode
from p2pfl.wire.message import Request, handled_by
from p2pfl.wire.reveals import Reveals
from tests.peer_protocol.members import Hosts, until

pytestmark = pytest.mark.slow
ROLES = (
    Admitter, GroupAttendance, Departures, ForkWatch, GroupCaller, GroupRollCall, IndexKeeper, MissingCallers,
    PieceSlicer, StepLeader,
)  # fmt: skip
MEMBERS = 4
PLANTED = np.full(600, 1234.567, np.float32)
DISCLOSED = {
    *(Reveals.NOTHING, Reveals.FAILURE, Reveals.NODE, Reveals.CALL, Reveals.DIGESTS, Reveals.COMMON_MODEL),
    *(Reveals.MASKED_EXTENTS, Reveals.MASKED_UPDATE, Reveals.MASKED_SUM),
}

# For each message: the stage before which it is valid, and how it follows from the real requests so far.
FROM_ANY_NODE = {
    Admit: (Share, lambda at: Admit(True, at.role(Admitter)._tag)),
    NoteExcuse: (Share, lambda at: NoteExcuse("disk", "host0")),
    NoteRoll: (Share, lambda at: NoteRoll((), at[BeginSum].version, (), ())),
    SeatsMissing: (Share, lambda at: SeatsMissing(at[BeginSum].version, (0,))),
    SittingOut: (Share, lambda at: SittingOut(0)),
    SlicesAdded: (HoldAndReveal, lambda at: SlicesAdded(at[HoldAndReveal].slices)),
}
FROM_MEMBERS = {
    AskIntent: (Share, lambda at: AskIntent(at[ReportStatus].status.call, at[BeginSum].version, MEMBERS - 1)),
    ClaimIndex: (Share, lambda at: ClaimIndex(IndexClaim("", ()))),
    AskLoop: (Share, lambda at: AskLoop(1)),
    ComparePasts: (Share, lambda at: ComparePasts(CommittedPast())),
    ReportStatus: (Share, lambda at: at[ReportStatus]),
    Conclude: (Share, lambda at: Conclude(at.role(GroupCaller)._consensus.committed)),
    FetchSlice: (HoldAndReveal, lambda at: FetchSlice(at.slice)),
    AwaitSlice: (HoldAndReveal, lambda at: AwaitSlice(at.session, at.slice.place)),
    FetchPiece: (HoldAndReveal, lambda at: FetchPiece(at.slice, at.slice.start, at.slice.stop)),
}
FROM_THE_LEADER = {
    BeginSum: (Share, lambda at: replace(at[BeginSum], session=at.session[::-1])),
    CheckMembers: (Share, lambda at: CheckMembers(at.session, at[BeginSum].seats)),
    Share: (Share, lambda at: at[Share]),
    MeasureExtents: (Mask, lambda at: MeasureExtents(at.session, [*range(MEMBERS)], [])),
    Mask: (Mask, lambda at: at[Mask]),
    AddSlice: (HoldAndReveal, lambda at: at[AddSlice]),
    Confirm: (HoldAndReveal, lambda at: Confirm(at.session, [*range(MEMBERS)])),
    Reveal: (HoldAndReveal, lambda at: Reveal(at.session, [*range(MEMBERS)], {})),
    HoldAndReveal: (HoldAndReveal, lambda at: at[HoldAndReveal]),
    FetchClosedSum: (HoldAndReveal, lambda at: FetchClosedSum(at.session)),
    EndCall: (Share, lambda at: EndCall(at.ticket, "too few")),
    RunRound: (Share, lambda at: RunRound(at.ticket, 0)),
    RefuseTree: (Share, lambda at: RefuseTree(at.ticket, at[ReportStatus].status.call, at[ReportStatus].layout)),
    JudgeCall: (Share, lambda at: JudgeCall(at.ticket, "order")),
    SitOut: (Share, lambda at: SitOut(at.ticket, Excess("weight", 1e4))),
    GiveUpSums: (Share, lambda at: GiveUpSums([at.ticket], "no reason")),
}
FROM_NOBODY = {
    FetchTree: (Share, lambda at: FetchTree(at.ticket)),
}
PROBES = FROM_ANY_NODE | FROM_MEMBERS | FROM_THE_LEADER | FROM_NOBODY
PROBED_HANDLERS = {getattr(role, name) for role in ROLES for name, kind in handled_by(role) if kind in PROBES}
ANSWERED = {
    "stranger": {*FROM_ANY_NODE},
    "member": {*FROM_ANY_NODE, *FROM_MEMBERS},
    "leader": {*FROM_ANY_NODE, *FROM_MEMBERS, *FROM_THE_LEADER},
}


class Probed(dict):
    """The member under test, and the tap on it. It maps each type to the last such message to or from the member."""

    def __init__(self, node, askers):
        self.node, self.askers = node, askers
        self.sent = []
        self.heard = set()
        node.dispatch.tap = self

    def sending(self, peer, body):
        self.sent.append((peer, body))
        if body.tag == ReportStatus.tag:
            self[ReportStatus] = decode(ReportStatus, body.content)

    def received(self, peer, content):
        self.heard.add((peer, content.tag))
        self.update({kind: decode(kind, content) for kind in PROBES if kind.tag == content.tag})

    def role(self, kind):
        return next(role for role in self.node.roles if isinstance(role, kind))

    @property
    def session(self):
        return self[BeginSum].session

    @property
    def ticket(self):
        return self[BeginSum].ticket

    @property
    def slice(self):
        return next(each for each in self[HoldAndReveal].slices if each.seat == self.node.seat)

    async def answers(self, asker, message):
        """Whether the member takes a message without a refusal."""
        peer = self.askers[asker].peer(self.node.id)
        try:
            await (peer.ask(message) if isinstance(message, Request) else peer.tell(message))
        except RemoteError as error:
            print(asker, error)  # shown if the test fails
            return False
        return True


@asynccontextmanager
async def halted_before(stage, monkeypatch):
    """Run a mean until its leader is about to send the requests of a stage. Gives a member that does not lead."""
    ask_stage = StepMembers.ask_stage
    begin, halted = asyncio.Event(), asyncio.Event()

    async def halting(members, requests, take):
        request = next((each for peer, each in requests.items() if peer.id == probed.node.id), None)
        if isinstance(request, stage):
            probed[stage] = request
            halted.set()
            await asyncio.Event().wait()
        await ask_stage(members, requests, take)

    async def program(group, number):
        await begin.wait()
        try:
            await group.average(PLANTED if hosts.nodes[number] is probed.node else PLANTED / (number + 2), weight=1)
        finally:
            if not asyncio.current_task().cancelling():
                await asyncio.Event().wait()

    monkeypatch.setattr(StepMembers, "ask_stage", halting)
    hosts = Hosts(MEMBERS)
    for number in range(MEMBERS):
        hosts.start(number, program)
    try:
        async with asyncio.timeout(600), hosts.node(MEMBERS) as stranger:
            await until(lambda: len(hosts.groups) == MEMBERS)
            await asyncio.sleep(1)
            node, member, _ = (hosts.nodes[number] for number in range(MEMBERS) if number != hosts.leader)
            probed = Probed(node, {"stranger": stranger, "member": member, "leader": hosts.nodes[hosts.leader]})
            begin.set()
            await halted.wait()
            stranger.dispatch.expecting = True
            stranger.dialler.want_address(node.name)
            await until(lambda: stranger.peer(node.id).connected)
            yield probed
    finally:
        for number in range(MEMBERS):
            await hosts.kill(number)


@pytest.mark.smoke
def test_each_handler_has_a_probe():
    assert {kind for role in ROLES for _, kind in handled_by(role)} == set(PROBES)


@pytest.mark.parametrize("kind", PROBES)
async def test_a_handler_answers_only_those_who_may_ask_and_gives_no_value_without_a_mask(kind, monkeypatch):
    """The same request is answered for the first who may send it, so a refusal is not due to its content."""
    monkeypatch.setattr(slicing, "SLICED_FROM", 1 if kind in dict(handled_by(PieceSlicer)).values() else math.inf)
    monkeypatch.setattr(pieces, "IN_PIECES_FROM", 1 if kind is FetchPiece else math.inf)
    stage, make = PROBES[kind]
    async with halted_before(stage, monkeypatch) as probed:
        if kind is FetchClosedSum:
            assert await probed.answers("leader", probed[HoldAndReveal])
        message = make(probed)
        for asker, answered in ANSWERED.items():
            probed.heard.clear()
            assert await probed.answers(asker, message) == (kind in answered), asker
            await asyncio.sleep(0.1)
            assert (probed.askers[asker].id, kind.tag) in probed.heard
        assert {body.reveals for _, body in probed.sent} <= DISCLOSED
        to_stranger = {body.reveals for peer, body in probed.sent if peer == probed.askers["stranger"].id}
        assert to_stranger <= {Reveals.NOTHING, Reveals.FAILURE, Reveals.NODE}
        assert not any(PLANTED[:2].tobytes() in bytes(each) for _, body in probed.sent for each in body.content.buffers)


@pytest.mark.parametrize("fault", ["none", "no seat", "not allowed"])
async def test_a_member_deals_no_shares_for_a_list_with_a_stranger(fault, monkeypatch):
    """The list has all known hosts, valid signatures and the highest threshold, so no other check refuses it."""
    async with halted_before(Share, monkeypatch) as probed:
        adverts = probed[Share].adverts
        if fault == "no seat":
            session = probed.role(GroupCaller)._pledge.client.session
            advert = Client(session, probed.askers["stranger"].transport.signer, SiteMinimums()).advert
            adverts = sorted([*adverts, (advert.peer, advert.keys, advert.signature)])
        elif fault == "not allowed":
            monkeypatch.setattr(probed.node.transport, "admits", probed.askers["member"].id.__ne__)
        request = replace(probed[Share], adverts=adverts, threshold=len(adverts))
        assert await probed.answers("leader", request) == (fault == "none")


@pytest.mark.parametrize("confirms_first", [False, True])
async def test_a_member_reveals_nothing_without_a_host_that_is_calling(confirms_first, monkeypatch):
    """An honest leader of a group never sends Confirm, which must not be a way around that check."""
    async with halted_before(HoldAndReveal, monkeypatch) as probed:
        left_out = probed.askers["member"].id
        survivors = [number for number, (peer, _, _) in enumerate(probed[Share].adverts) if peer != left_out]
        if confirms_first:
            await probed.answers("leader", Confirm(probed.session, survivors))
        assert not await probed.answers("leader", Reveal(probed.session, survivors, {}))
