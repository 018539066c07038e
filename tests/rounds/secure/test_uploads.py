"""A server adds large masked updates piece by piece. One that breaks off or is forged leaves no trace in the sum."""

import asyncio
from collections import Counter
from dataclasses import replace
from functools import cache

import numpy as np
import pytest

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.errors import CourseError, LinkSilent, RequestOutdated
from p2pfl.learn.specs import ModelSpec
from p2pfl.node.events import AggregationFailed, RoundEnded, UpdateMissing
from p2pfl.rounds.privacy_names import CONSISTENT
from p2pfl.rounds.secure.masked_client import SecretTrainer
from p2pfl.rounds.secure.messages import FetchUpload
from p2pfl.rounds.secure_settings import SecAggSpec
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.sums.masked.messages import Mask, Reveal
from p2pfl.sums.sliced import pieces
from p2pfl.sums.sliced.checksums import COLUMNS
from p2pfl.sums.sliced.messages import MaskedPiece
from p2pfl.sums.vectors import tensors_of
from p2pfl.topology.families import build
from tests.rounds.kit import Played

pytestmark = pytest.mark.slow
SITES, VICTIM, OTHER = 7, 3, 5
MIDDLE = 9 * COLUMNS  # the start of a piece, in an update of about 20
WORDS_UNDER_WAY = 72 * COLUMNS


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(pieces, "_WORDS_UNDER_WAY", WORDS_UNDER_WAY)
    monkeypatch.setattr(pieces, "_FEWEST_ROWS", 1)


class Site(SecretTrainer):
    """`act(seat, round, request, piece)` may change or hold back a piece. The `absent` send no first update."""

    act, absent = None, ()

    @Mask.handler
    async def mask(self, request, peer):
        if self._learner.seat in self.absent and not self._pledge.round:
            raise CourseError("it is gone")
        return await super().mask(request, peer)

    @FetchUpload.handler
    async def give_piece(self, request, peer):
        piece = await super().give_piece(request, peer)
        self.given[self._learner.seat] += request.stop - request.start
        if self.act is None:
            return piece
        return await self.act(self._learner.seat, self._pledge.round, request, piece, peer) or piece

    @Reveal.handler
    async def reveal(self, request, peer):
        seeds = await super().reveal(request, peer)
        assert self._upload is None
        self.revealed.append(seeds)
        return seeds


def play(act=None, absent=(), sites=SITES, hidden=256, **settings):
    def recast(seat, roles):
        if not seat:
            return roles
        (role,) = roles
        site = Site(role._learner, 0, None, role._secrecy, role._floors)
        vars(site).update(act=act, absent=absent, given=given, revealed=revealed)
        return (site,)

    given, revealed = Counter(), []
    secagg = SecAggSpec(most_examples=100, dropouts=0.3, adversaries=0)
    chosen = FedAvgSettings(**{"rounds": 1, "privacy": CONSISTENT, "secagg": secagg} | settings)
    played = Played(FEDAVG, chosen, build("star", sites + 1), model_spec=ModelSpec("mlp", (hidden,)), recast=recast)
    played.given, played.revealed = given, revealed
    return played.play()


@cache
def whole(**arguments):
    """The model of a course whose updates each come in one message."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pieces, "_WORDS_UNDER_WAY", 1 << 30)
        played = play(**arguments)
    assert not played.given
    return played.bytes[: played.params[0].nbytes]


def model_of(played):
    return played.params[0].numpy().tobytes()


def sizes(played):
    return [each.participants for each in played.told(RoundEnded, 0)]


@pytest.mark.parametrize(
    "settings",
    [{}, {"server_trains": True}, {"privacy": "secagg"}, {"secagg": SecAggSpec(bits=16)}],
    ids=["default", "server-trains", "no-consistency", "short-words"],
)
def test_the_model_is_the_same_to_the_bit(settings):
    played = play(rounds=2, **settings)
    assert len(played.given) == SITES and not played.missing
    assert model_of(played) == whole(rounds=2, **settings)


@pytest.mark.parametrize("sites", [3, 4, 12])
def test_the_pieces_under_way_do_not_grow_with_the_sites_even_if_each_withholds_its_first(sites):
    async def withhold(seat, round, request, piece, peer):
        asked.append(request.stop - request.start)
        if not request.start:
            await asyncio.sleep(5)
            before_any_is_added.append(sum(asked))

    asked, before_any_is_added = [], []
    played = play(withhold, sites=sites, hidden=2048)
    assert sizes(played) == [sites]
    assert WORDS_UNDER_WAY / 2 < before_any_is_added[0] <= WORDS_UNDER_WAY < played.params[0].numel() / 2


async def fail(piece, peer):
    raise CourseError("it is gone")


async def hang(piece, peer):
    await asyncio.Event().wait()


async def forge(piece, peer):
    return MaskedPiece(tensors_of(np.frombuffer(piece.words["words"], "<u4") ^ np.uint32(1 << 20)))


async def lengthen(piece, peer):
    return MaskedPiece(tensors_of(np.tile(np.frombuffer(piece.words["words"], "<u4"), 2)))


def in_the_middle(fault):
    async def act(seat, round, request, piece, peer):
        return await fault(piece, peer) if (seat, round, request.start) == (VICTIM, 0, MIDDLE) else None

    return act


def assert_left_out(played, *seats, **settings):
    """The sum is that of the others, and for each of these seats only the mask key is revealed."""
    assert model_of(played) == whole(absent=seats, **settings)
    assert len(played.missing) == len(seats) and not played.told(AggregationFailed)
    lost = {played.world.peer_id(seat) for seat in seats}
    assert len(played.revealed) == SITES - len(seats)
    for seeds in played.revealed:
        assert set(seeds.mask) == lost and lost.isdisjoint(seeds.own)


@pytest.mark.parametrize("fault", [fail, hang, forge, lengthen])
def test_a_fault_in_the_middle_of_an_upload_leaves_out_only_that_site(fault):
    assert_left_out(play(in_the_middle(fault)), VICTIM)


@pytest.mark.parametrize("settings", [{"deadline_seconds": 20}, {"server_trains": True}], ids=["deadline", "own"])
def test_the_others_have_time_to_send_again_after_a_site_has_hung(settings):
    assert_left_out(play(in_the_middle(hang), **settings), VICTIM, **settings)


def test_a_site_that_dies_in_the_middle_is_left_out():
    async def die(piece, peer):
        asyncio.get_running_loop().call_soon(lambda: worlds[0].kill(VICTIM, for_good=True))
        await hang(piece, peer)

    worlds = []
    with pytest.MonkeyPatch.context() as patch:
        run = Played.run
        patch.setattr(Played, "run", lambda played: worlds.append(played.world) or run(played))
        played = play(in_the_middle(die))
    assert_left_out(played, VICTIM)


def test_a_site_may_fail_while_the_updates_are_fetched_again():
    async def act(seat, round, request, piece, peer):
        asked[seat, request.start] += 1
        if (seat, asked[seat, request.start]) in ((VICTIM, 1), (OTHER, 2)) and request.start == MIDDLE:
            await fail(piece, peer)

    asked = Counter()
    assert_left_out(play(act), VICTIM, OTHER)


def test_an_upload_goes_on_where_its_link_broke():
    async def break_once(piece, peer):
        if not broken:
            broken.append(peer)
            peer.active.link.abort(LinkSilent("the line is dead"))

    broken = []
    played = play(in_the_middle(break_once))
    assert broken and not played.missing and model_of(played) == whole()
    size = played.given[OTHER]
    assert size < played.given[VICTIM] <= size + 2 * pieces._WINDOW * COLUMNS < 2 * size


def test_a_site_whose_line_has_become_slow_gets_the_time_that_it_needs():
    async def slow(seat, round, request, piece, peer):
        await asyncio.sleep(150 if seat == VICTIM and round >= 3 else 0)

    played = play(slow, rounds=6, round_seconds=500)
    assert [each.round for each in played.told(UpdateMissing)] == [4]
    assert sizes(played)[3] == SITES - 1 and sizes(played)[-1] == SITES


def test_a_site_gives_only_pieces_of_the_update_in_its_session():
    async def ask_for_more(seat, round, request, piece, peer):
        if (seat, request.start) != (VICTIM, 0):
            return
        (site,) = (role for role in peer.node.roles if isinstance(role, Site))
        for wrong in ({"start": -1}, {"stop": 0}, {"stop": 10**9}, {"session": "00"}):
            with pytest.raises(RequestOutdated):
                await SecretTrainer.give_piece(site, replace(request, **wrong), peer)
            refused.append(wrong)

    refused = []
    play(ask_for_more)
    assert len(refused) == 4
