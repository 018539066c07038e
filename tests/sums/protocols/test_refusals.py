"""The protocols refuse sizes, keys and lists that no honest node sends."""

from dataclasses import replace

import msgspec
import numpy as np
import pytest

from p2pfl.crypto.masks import seal
from p2pfl.errors import AggregationAborted, ConfigError, RemoteProtocolError
from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols import additive, exact
from p2pfl.sums.protocols.exact import PairMasks, Summand, SumWords
from p2pfl.sums.protocols.neighbourhood import LeftOutSeats
from p2pfl.sums.protocols.ranges import total_ranges
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.secagg import SessionRoster
from p2pfl.sums.thresholds import Resilience, hypergeometric_plan
from tests.sums.protocols.test_additive import Table
from tests.sums.session import SIZE, digest, play, signer


def played(until):
    session = play(5)
    session.run(until)
    return session


# -- masks -------------------------------------------------------------------------------------------------------------


def test_the_server_adds_no_vector_of_another_size():
    session = played("share")
    peer, client = next(iter(session.clients.items()))
    words, _ = session.masked(client)
    with pytest.raises(AggregationAborted, match="vector of the wrong size") as raised:
        session.server.add(peer, words[:1], digest(words), "")
    assert raised.value.culprits == (peer,)
    with pytest.raises(AggregationAborted, match="slices has the wrong size"):
        session.server.adopt(words[:1], [])


def test_the_server_takes_no_confirmation_that_another_client_has_signed():
    session = played("mask")
    one, other, *_ = session.clients
    with pytest.raises(AggregationAborted, match="has not signed the set") as raised:
        session.server.confirm(one, session.clients[other].confirm(session.survivors))
    assert raised.value.culprits == (one,)


@pytest.mark.parametrize("fault", ["stranger", "no commitment", "hashes", "total", "no hashes of shares"])
def test_a_later_leader_takes_over_no_sum_that_contradicts_its_list(fault):
    session = played("mask")
    commitments, hashes = session.server.commitments, list(session.server.masked.values())
    honest = {"commitments": commitments, "hashes": hashes, "total": session.clear()}
    honest["share_digests"] = session.server.share_digests
    change = {
        "stranger": {"commitments": {**commitments, "stranger": bytes(32)}},
        "no commitment": {"commitments": dict(list(commitments.items())[1:])},
        "hashes": {"hashes": hashes[1:]},
        "total": {"total": session.clear()[1:]},
        "no hashes of shares": {"share_digests": {}},
    }[fault]

    def take_over(parts):
        leader = Aggregator(session.session, SIZE, session.signers[0].verifies)
        leader.take_over(session.adverts, survivors=session.survivors, **parts)

    take_over(honest)
    with pytest.raises(AggregationAborted, match="does not fit its list"):
        take_over(honest | change)


def test_a_client_names_the_dealer_of_short_shares():
    session = played("share")
    dealer, receiver, *_ = session.clients.values()
    short = seal(dealer._agreed(receiver.me), dealer.roster.sid, dealer.me, receiver.me, b"short")
    with pytest.raises(AggregationAborted, match="shares of the wrong size") as raised:
        receiver.receive(session.sharers, {**session.server.sealed_for(receiver.me), dealer.me: short})
    assert raised.value.culprits == (dealer.me,)


def test_a_threshold_cannot_exceed_the_number_of_shares():
    session = played("advertise")
    assert SessionRoster(session.session, session.adverts, None, threshold=5).plan.threshold == 5
    with pytest.raises(AggregationAborted, match="threshold is 6"):
        SessionRoster(session.session, session.adverts, None, threshold=6)


def test_a_member_refuses_a_threshold_that_the_strangers_on_a_list_could_reach():
    session = play(8, active=False)
    session.advertise()
    roster = session.server.roster
    minimums = SiteMinimums(hosts=KnownHosts(frozenset(roster.peers[:3]), 3))
    with pytest.raises(AggregationAborted, match="shares could unmask this site"):
        minimums.check(roster)
    minimums.check(SessionRoster(session.session, session.adverts, None, threshold=8))


def test_too_few_clients_have_no_sparse_graph():
    with pytest.raises(ConfigError, match="2 sites"):
        hypergeometric_plan(2, Resilience(0.05, 0.1, active=False))


def test_extents_of_another_size_are_refused():
    with pytest.raises(RemoteProtocolError, match="extents of the wrong size"):
        total_ranges([b"short"] * 3, 2)


def test_sums_pause_when_a_neighbourhood_changes():
    whole = LeftOutSeats((), first=0, last=4)
    with pytest.raises(AggregationAborted, match="pause until round 8"):
        whole.adding((3,), round=6, window=2)
    assert whole.adding((3,), round=7, window=2) == LeftOutSeats((3,), 7, 7)


# -- additive shares ---------------------------------------------------------------------------------------------------


def dealt():
    """A table at which all have dealt, and its first client."""
    table = Table(3)
    table.split({peer: np.zeros(table.size, additive.RING.dtype) for peer in table.clients})
    return table, next(iter(table.clients.values()))


def test_only_integers_of_the_ring_are_split():
    table = Table(3)
    client = next(iter(table.clients.values()))
    client.join(table.enlist())
    with pytest.raises(ValueError, match="not float64"):
        list(client.splitting(np.zeros(table.size)))


@pytest.mark.parametrize(("shares", "dealers", "said"), [(1, 3, "do not match the list"), (2, 2, "have not sent")])
def test_a_client_adds_only_the_shares_of_the_whole_list(shares, dealers, said):
    table, client = dealt()
    with pytest.raises(AggregationAborted, match=said):
        list(client.adding(table.server.sealed_for(client.me)[:shares], table.dealers[:dealers]))


def test_a_client_names_the_dealer_of_a_short_additive_share():
    table, client = dealt()
    dealer = table.clients[client.others[0]]
    short = seal(dealer._agreed(client.me), dealer.roster.sum_id, dealer.me, client.me, bytes(8))
    with pytest.raises(AggregationAborted, match="share of the wrong size") as raised:
        list(client.adding([short, *table.server.sealed_for(client.me)[1:]], table.dealers))
    assert raised.value.culprits == (dealer.me,)


def test_a_client_takes_one_list_of_ranges():
    _, client = dealt()
    client.fix_ranges(b"one")
    client.fix_ranges(b"one")
    with pytest.raises(AggregationAborted, match="different list of ranges"):
        client.fix_ranges(b"another")


# -- exact sums --------------------------------------------------------------------------------------------------------


def test_exact_totals_must_fit_a_possible_layout():
    words = SumWords.of(Summand({"rows": [1, 2]}), 3)
    with pytest.raises(ValueError, match="do not fit"):
        SumWords(words.layout, words.content()[1:])
    with pytest.raises(ValueError, match="do not fit"):
        words.add(words.content()[1:])
    layout = msgspec.msgpack.decode(words.layout, type=exact._SumLayout)
    for change in ({"counts": [("rows", -2)]}, {"count_bits": 33}):
        with pytest.raises(ValueError, match="negative, or the counts have an impossible width"):
            SumWords(msgspec.msgpack.encode(msgspec.structs.replace(layout, **change)), words.content())


@pytest.mark.parametrize("counts", [[0.5], [[1], [2]]])
def test_counts_are_vectors_of_integers(counts):
    with pytest.raises(TypeError, match="'rows'"):
        SumWords.of(Summand({"rows": counts}), 3)


@pytest.mark.parametrize("is_copied", [True, False], ids=["copied", "low order"])
def test_a_site_refuses_a_signed_key_that_hides_nothing(is_copied):
    own, second, third = (PairMasks("run", signer(seat)) for seat in range(3))
    key = second.advert.key if is_copied else bytes(32)
    forged = replace(third.advert, key=key, signature=signer(2).sign(exact._statement("run", key)))
    with pytest.raises(AggregationAborted, match="the same key" if is_copied else "low order"):
        own.join([own.advert, second.advert, forged])
