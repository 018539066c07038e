"""Courses in which the members pass the leader's requests on. Here they do so from four receivers on."""

import asyncio
from collections import Counter
from functools import cache, partial

import pytest

from p2pfl.consensus import spread_sums
from p2pfl.consensus.consensus import Consensus
from p2pfl.consensus.messages import Consult, Endorse, Follow
from p2pfl.consensus.replica import DescribeState, Fetch
from p2pfl.consensus.spread_sums import SealedShare, ShortConfirm, SpreadMask, SpreadReveal, SpreadShare
from p2pfl.consensus.spread_votes import SpreadEndorse, SpreadFollow
from p2pfl.node.dispatch import Dispatch
from p2pfl.node.events import RoundEnded
from p2pfl.node.spread import spreader
from p2pfl.node.spread.pieces import FetchPieces, RequestPiece, piece_body
from p2pfl.rounds.election.finishing import SumTakenOver
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.secure.masked_server import ModelShifted
from p2pfl.sums.sliced import slicing
from p2pfl.wire.codec import decode, encode
from tests.rounds.election.peers import peers
from tests.sweeps import full

pytestmark = pytest.mark.slow
N = 7
MASKED = "secagg+consistency"
STAGES = (SpreadShare, SpreadMask, ShortConfirm, SpreadReveal, SpreadEndorse, SpreadFollow)


def course(privacy=MASKED):
    return peers(n=N, privacy=privacy, rounds=2)


@cache
def direct_model(privacy=MASKED):
    """Call it before `spreading`."""
    return course(privacy).run().model(0)


def spreading(monkeypatch, on_send=lambda tag, count: None):
    """Returns the number of messages by tag."""
    monkeypatch.setattr(spreader, "SPREAD_FROM_RECEIVERS", 4)
    monkeypatch.setattr(spreader, "SPREAD_FROM_BYTES", 1)
    tags = Counter()
    release = Dispatch.release

    def counted(dispatch, peer, body):
        release(dispatch, peer, body)
        tags[body.tag] += 1
        on_send(body.tag, tags[body.tag])

    monkeypatch.setattr(Dispatch, "release", counted)
    return tags


def participants(run):
    return [event.participants for event in run.told(RoundEnded)]


@pytest.mark.parametrize(("privacy", "is_sliced"), [full(MASKED, False), (MASKED, True), ("plain", False)])
def test_the_model_is_the_same_and_nothing_is_fetched_from_the_leader(monkeypatch, privacy, is_sliced):
    expected = direct_model(privacy)
    if is_sliced:
        monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    tags = spreading(monkeypatch)
    run = course(privacy).run()
    assert {run.model(seat) for seat in range(N)} == {expected}
    stages = {SpreadEndorse, SpreadFollow} if privacy == "plain" else set(STAGES)
    if is_sliced:  # the members have confirmed while the slices were under way
        stages.remove(ShortConfirm)
    assert {tags[stage.tag] for stage in stages} == {2 * (N - 1)}
    assert not tags[FetchPieces.tag] and not tags[DescribeState.tag] and not run.troubles
    assert privacy == "plain" or not tags[Fetch.tag]


def keeps_silent(body):
    return None


def lies(body):
    if body.tag == SealedShare.tag:
        return encode(SealedShare(bytes(80)))
    piece = decode(RequestPiece, body.content)
    return piece_body(piece.hash, piece.number, memoryview(bytes(body.bulk)), body.reveals)


@pytest.mark.parametrize("change", [keeps_silent, lies])
def test_a_member_that_passes_nothing_right_on_changes_nothing(monkeypatch, change):
    expected = direct_model()
    tags = spreading(monkeypatch)
    tell = spreader.tell_if_ready

    def changed(peer, body):
        if (sent := change(body) if peer.node.seat == 3 else body) is not None:
            tell(peer, sent)

    monkeypatch.setattr(spreader, "tell_if_ready", changed)
    monkeypatch.setattr(spread_sums, "tell_if_ready", changed)
    run = course().run()
    assert {run.model(seat) for seat in range(N)} == {expected}
    assert tags[FetchPieces.tag] and participants(run) == [N, N] and not run.troubles


def test_a_leader_that_resigns_after_a_round_is_heard_in_this_order(monkeypatch):
    """Otherwise the members would follow it again, after it has said that it no longer leads."""
    run = course()
    heard = []
    receive = Consensus.receive

    def noted(machine, ticket, sender, request):
        if (machine.seat, sender.seat) == (3, 0) and not isinstance(request, Endorse):  # a quorum may sign before it
            heard.append(request)
        receive(machine, ticket, sender, request)

    def on_send(tag, count):
        if (tag, count) == (SpreadFollow.tag, N - 1):
            heard.clear()
            asyncio.get_running_loop().call_soon(run.role(0, TrainingPeer).consensus.resign)

    monkeypatch.setattr(Consensus, "receive", noted)
    spreading(monkeypatch, on_send)
    run.run()
    assert list(map(type, heard[:2])) == [Follow, Consult]


def killed_at(monkeypatch, stage, victim, seconds, *, silently=False):
    """A course in which a seat dies so long after the leader has sent this request of the second round."""
    run = course()

    def on_send(tag, count):
        if tag == stage.tag and count == N:
            kill = partial(run.world.kill, victim, silently=silently, for_good=True)
            asyncio.get_running_loop().call_later(seconds, kill)

    spreading(monkeypatch, on_send)
    return run.run()


@pytest.mark.parametrize("stage", STAGES)
def test_a_member_that_vanishes_costs_at_most_its_own_update(monkeypatch, stage):
    run = killed_at(monkeypatch, stage, 3, 0.005, silently=True)
    assert participants(run) == [N, N - (stage in (SpreadShare, SpreadMask))]
    assert len({run.model(seat) for seat in range(N) if seat != 3}) == 1


@pytest.mark.pairings
@pytest.mark.smoke
@pytest.mark.parametrize("seconds", [0.005, 0.015], ids=["nobody has all pieces", "the heads have them"])
@pytest.mark.parametrize("stage", STAGES)
def test_the_others_go_on_if_the_leader_dies(monkeypatch, stage, seconds):
    expected = direct_model()
    run = killed_at(monkeypatch, stage, 0, seconds)
    [model] = {run.model(seat) for seat in range(1, N)}
    has_revealed = STAGES.index(stage) > 3 or (stage is SpreadReveal and seconds > 0.01)
    assert (model == expected) == has_revealed
    assert not run.told(ModelShifted)
    if stage is SpreadReveal:
        assert bool(run.told(SumTakenOver)) == has_revealed
