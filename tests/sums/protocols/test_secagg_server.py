from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import chain, combinations, combinations_with_replacement
from random import Random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.crypto.masks import commitment
from p2pfl.crypto.shares import PRIME
from p2pfl.errors import AggregationAborted
from p2pfl.sums.protocols import secagg_client, secagg_server
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.secagg import SEALED_BYTES, Dealt, Revealed
from tests.sums.session import STAGES, digest, play, signer
from tests.sums.wrong_shares import change_share, split_wrongly
from tests.sweeps import scaled


def lost_at(stages: tuple[str | None, ...]) -> dict[str, list[int]]:
    return {name: [seat for seat, stage in enumerate(stages) if stage == name] for name in STAGES}


@pytest.mark.slow
@pytest.mark.parametrize("active", [False, True])
def test_every_way_in_which_five_can_be_lost(active: bool) -> None:
    """Each client may be lost at any stage, or not at all. The result is the survivors' exact sum, or nothing."""
    ends, rng = Counter[str](), Random(5)
    for chosen in combinations_with_replacement((*STAGES, None), 5):
        stages = tuple(rng.sample(chosen, 5))
        session = play(5, lost_at(stages), active=active)
        try:
            total = session.run()
        except AggregationAborted:
            ends["aborted"] += 1
        else:
            assert np.array_equal(total, session.clear())
            assert len(session.server.survivors) >= 3
            ends["summed"] += 1
    assert ends["summed"] >= 6 and ends["aborted"] > 100


@pytest.mark.slow
@settings(max_examples=scaled(40), deadline=None)
@given(st.integers(3, 26), st.booleans(), st.sampled_from([16, 24]), st.data())
def test_the_sum_is_that_in_the_clear(n: int, active: bool, bits: int, data: st.DataObject) -> None:
    few = st.one_of(st.none(), st.none(), st.none(), st.none(), st.sampled_from(STAGES))
    stages = data.draw(st.lists(few, min_size=n, max_size=n))
    session = play(n, lost_at(tuple(stages)), active=active, bits=bits)
    try:
        total = session.run()
    except AggregationAborted:
        return
    assert np.array_equal(total, session.clear())
    assert not session.failed and not session.server.culprits


def test_the_larger_ring() -> None:
    session = play(4, bits=24)
    assert session.session.terms.ring.bits == 32
    large = play(5, {"mask": [1]}, most=300, bits=24)
    assert large.session.terms.ring.bits == 64
    assert np.array_equal(large.run(), large.clear())


@pytest.mark.slow
def test_a_sparse_graph_with_losses_at_every_stage() -> None:
    lost = {"advertise": [0], "share": [1, 2], "mask": [3, 4], "confirm": [5], "reveal": [6]}
    session = play(130, lost, adversaries=0.05, dropouts=0.1)
    total = session.run()
    assert session.server.roster.plan.degree < 60
    assert np.array_equal(total, session.clear())
    assert len(session.server.survivors) == 125


REVEALED = "has revealed wrong shares"


def spoil(session, lies: dict[int, list[int]]) -> None:
    """Run a session up to its last stage. `lies`: by seat, the owners whose shares it will reveal wrongly."""
    session.run("confirm")
    for seat, owners in lies.items():
        for owner in owners:
            change_share(session.clients[signer(seat).peer_id], signer(owner).peer_id)


def ids(*seats: int) -> list[str]:
    return [signer(seat).peer_id for seat in seats]


@pytest.mark.slow
@pytest.mark.parametrize(("n", "liars"), [(3, 1), (4, 1), (4, 2), (5, 1), (5, 2), (9, 0), (9, 1), (9, 2), (9, 3)])
def test_who_reveals_wrong_shares_is_named_and_a_threshold_of_right_ones_is_enough(n: int, liars: int) -> None:
    session = play(n, active=False, dropouts=0.1)
    spoil(session, {seat: [n - 1] for seat in range(liars)})
    if n - liars >= session.server.roster.plan.threshold:
        assert np.array_equal(session.reveal(), session.clear())
    else:
        with pytest.raises(AggregationAborted) as caught:
            session.reveal()
        assert list(caught.value.culprits) == ids(*range(liars))
    assert session.server.culprits == dict.fromkeys(ids(*range(liars)), REVEALED)


@pytest.mark.parametrize(
    ("n", "lost", "lies"),
    [(4, [], {0: [0]}), (4, [], {0: [2], 1: [3]}), (9, [8], {0: [8]})],
    ids=["its own seed", "each seed has three right shares", "a mask key"],
)
def test_any_share_may_be_the_wrong_one(n: int, lost: list[int], lies: dict[int, list[int]]) -> None:
    session = play(n, {"mask": lost}, active=False, dropouts=0.1)
    spoil(session, lies)
    assert np.array_equal(session.reveal(), session.clear())
    assert list(session.server.culprits) == ids(*lies)


def test_wrong_shares_that_cancel_do_not_frame_the_member_whose_share_is_left_out() -> None:
    """At the places 1 to 4, Lagrange's weights are 4, -6, 4 and -1. The share at 5 is the owner's."""
    session = play(5, active=False, dropouts=0.1)
    session.run("confirm")
    for liar, error in zip(ids(0, 2), (1, -1), strict=True):
        held = session.clients[liar]._held[signer(4).peer_id]
        held[:32] = (int.from_bytes(held[:32], "little") + error).to_bytes(32, "little")
    assert np.array_equal(session.reveal(), session.clear())
    assert list(session.server.culprits) == ids(0, 2)


@pytest.mark.slow
def test_many_wrong_shares_in_a_sparse_graph_need_no_search(monkeypatch) -> None:
    monkeypatch.setattr(secagg_server, "recover", None)
    session = play(110, adversaries=0.05, dropouts=0.1)
    session.run("confirm")
    for liar in ids(0, 1, 2):
        for owner in session.server.roster.neighbours(liar):
            change_share(session.clients[liar], owner)
    assert np.array_equal(session.reveal(), session.clear())
    assert session.server.culprits == dict.fromkeys(ids(0, 1, 2), REVEALED)


def dealing(session, monkeypatch, cheat: int) -> None:
    """The seat `cheat` deals a wrong share to the first of the list."""

    def share(client, adverts):
        with monkeypatch.context() as patch:
            if client.me == signer(cheat).peer_id:
                patch.setattr(secagg_client, "split", split_wrongly)
            return Client.share(client, adverts)

    for client in session.clients.values():
        client.share = partial(share, client)


@pytest.mark.slow
@pytest.mark.parametrize("n", [3, 4, 9])
def test_who_is_dealt_a_wrong_share_is_not_blamed_for_it(monkeypatch, n: int) -> None:
    session = play(n, active=False, dropouts=0.1)
    dealing(session, monkeypatch, cheat=2)
    if n > 3:
        assert np.array_equal(session.run(), session.clear())
    else:
        with pytest.raises(AggregationAborted, match="too few right"):
            session.run()
    assert list(session.server.culprits) == ids(2)


def test_a_dealer_that_leaves_the_hashes_out_is_refused(monkeypatch) -> None:
    session = play(4, active=False, dropouts=0.1)
    session.advertise()
    dealer = signer(0).peer_id
    monkeypatch.setattr(secagg_client, "_hashes", lambda shares: b"")
    dealt = session.clients[dealer].share(session.adverts)
    with pytest.raises(AggregationAborted, match="without their hashes") as caught:
        session.server.deal(dealer, dealt)
    assert caught.value.culprits == (dealer,)


def test_a_client_masks_nothing_if_the_server_cuts_the_hashes_off() -> None:
    session = play(4, active=False, dropouts=0.1)
    session.run("share")
    holder = signer(0).peer_id
    cut = {owner: sealed[:SEALED_BYTES] for owner, sealed in session.server.sealed_for(holder).items()}
    with pytest.raises(AggregationAborted, match="hashes"):
        session.clients[holder].receive(session.sharers, cut)


def test_nobody_is_blamed_for_shares_that_have_not_come() -> None:
    with pytest.raises(AggregationAborted, match="only 3 shares") as caught:
        play(5, {"reveal": [0, 1]}, active=False, dropouts=0.1).run()
    assert not caught.value.culprits


@pytest.mark.parametrize("what", ["own", "mask"])
def test_who_deals_shares_of_another_seed_is_named(what: str) -> None:
    session = play(5, {"mask": [1] if what == "mask" else []}, active=True)
    session.advertise()
    liar = session.signers[1].peer_id
    secret = session.clients[liar]._own_seed if what == "own" else session.clients[liar]._mask_seed
    true = bytes(secret)
    secret[:] = (int.from_bytes(true, "little") ^ 1).to_bytes(32, "little")  # shares another seed than the one it uses
    dealt = session.clients[liar].share(session.adverts)
    secret[:] = true
    for peer, client in session.clients.items():
        if peer != liar:
            session.server.deal(peer, client.share(session.adverts))
    if what == "own":  # the commitment is for the seed that it uses
        kept = commitment(int.from_bytes(true, "little"))
        bare = Dealt(kept, dealt.sealed, "")
        dealt = Dealt(kept, dealt.sealed, session.clients[liar]._sign("share", *bare.body))
    session.server.deal(liar, dealt)
    session.sharers = session.server.close_shares()
    session.mask()
    session.confirm()
    with pytest.raises(AggregationAborted) as caught:
        session.reveal()
    assert "of its own seed" in session.server.culprits[liar]
    assert caught.value.culprits == (liar,)


def test_a_vector_that_comes_late_is_not_taken_and_cannot_be_unmasked() -> None:
    """This is the reason for each client's own mask."""
    session = play(6, {"mask": [2]}, active=True)
    late = session.signers[2].peer_id
    session.run("share")
    words, signature = session.masked(session.clients[late])
    session.mask()
    with pytest.raises(AggregationAborted, match="this message came in stage CONFIRMED"):
        session.server.add(late, words, b"", signature)
    session.confirm()
    assert np.array_equal(session.reveal(), session.clear())
    revealed = session.server.revealed.values()
    assert not any(late in each.own for each in revealed)  # nobody else learns the seed of its own mask
    assert all(late in each.mask for each in revealed)


def test_what_is_not_signed_does_not_fit_or_was_not_asked_for_is_refused() -> None:
    session = play(4, active=True)
    server, (one, two) = session.server, session.signers[:2]
    with pytest.raises(AggregationAborted, match="another site's keys"):
        server.enlist(one.peer_id, session.clients[two.peer_id].advert)
    with pytest.raises(AggregationAborted, match="belongs to SHARED"):
        server.deal(one.peer_id, Dealt(b"", {}, ""))
    session.advertise()
    dealt = session.clients[one.peer_id].share(session.adverts)
    for changed in (Dealt(b"x", dealt.sealed, dealt.signature), Dealt(dealt.commitment, {}, dealt.signature)):
        with pytest.raises(AggregationAborted, match="has not signed its message in stage share") as caught:
            server.deal(one.peer_id, changed)
        assert caught.value.culprits == (one.peer_id,)
    fewer = {peer: sealed for peer, sealed in dealt.sealed.items() if peer != two.peer_id}
    bare = Dealt(dealt.commitment, fewer, "")
    with pytest.raises(AggregationAborted, match="not sent shares to exactly its neighbours"):
        server.deal(
            one.peer_id, Dealt(dealt.commitment, fewer, session.clients[one.peer_id]._sign("share", *bare.body))
        )
    session.share()
    words, signature = session.masked(session.clients[one.peer_id])
    with pytest.raises(AggregationAborted, match="in stage mask"):
        server.add(one.peer_id, words, b"another", signature)
    server.add(one.peer_id, words, digest(words), signature)
    with pytest.raises(AggregationAborted, match="a vector that was not asked for"):
        server.add(one.peer_id, words, digest(words), signature)
    with pytest.raises(AggregationAborted, match="only 1 sites have sent a vector; 4 are needed"):
        server.close_sum()


def test_shares_that_are_no_elements_of_the_field_are_refused() -> None:
    session = play(4, active=True)
    session.run("confirm")
    peer, client = next(iter(session.clients.items()))
    client.decide(session.survivors, session.server.confirmations)
    revealed = client.reveal()
    for own in ({**revealed.own, peer: PRIME.to_bytes(32, "little")}, {**revealed.own, peer: b"short"}, {}):
        bare = Revealed(own, revealed.mask, "")
        signature = client._sign("reveal", client.roster.sid, *bare.body)
        with pytest.raises(AggregationAborted, match="not revealed exactly the shares"):
            session.server.reveal(peer, Revealed(own, revealed.mask, signature))


def test_sizes_do_not_depend_on_data() -> None:
    """The size of all visible messages is the same for any data."""
    sizes = []
    for fill in (0, 1):
        session = play(5, active=True)
        for vector in session.vectors.values():
            vector[:] = fill * session.session.terms.encoding.top
        session.run()
        revealed = [
            [len(share) for share in chain(each.own.values(), each.mask.values())]
            for each in session.server.revealed.values()
        ]
        sealed = [sorted(map(len, each.sealed.values())) for each in session.server._dealt.values()]
        sizes.append((revealed, sealed, [len(words) for words in session.sent.values()]))
    assert sizes[0] == sizes[1]


def test_two_sessions_of_the_same_clients_have_nothing_in_common() -> None:
    first = play(4)
    first.run("mask")
    second = play(4)
    second.session = replace(first.session, round=1)
    second.__post_init__()
    second.run("mask")
    for peer in first.sent:
        masks = [session.sent[peer] - session.vectors[peer] for session in (first, second)]
        assert not (masks[0] == masks[1]).any()
    for one, other in combinations(first.sent.values(), 2):
        assert not (one == other).any()
