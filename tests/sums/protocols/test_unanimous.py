"""Lists, signatures and stages of masked sums without dropouts."""

import numpy as np
import pytest

from p2pfl.errors import AggregationAborted
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.unanimous import Collector, Party
from p2pfl.sums.secagg import AdvertisedKeys
from tests.sums.protocols.test_additive import session
from tests.sums.session import signer

SIZE = 6


def table(n: int = 3, floors: SiteMinimums | None = None) -> tuple[Collector, list[Party], tuple[AdvertisedKeys, ...]]:
    parties = [Party(session(n), signer(seat), floors or SiteMinimums()) for seat in range(n)]
    collector = Collector(session(n), SIZE, signer(0).verifies)
    for party in parties:
        collector.enlist(party.me, party.advert)
    return collector, parties, collector.close_list()


@pytest.mark.parametrize(
    ("adverts", "sentence"),
    [
        (lambda good: good[1:], "does not have our own entry"),
        (lambda good: good[:2], "only 2 sites .* asks for 3"),
        (
            lambda good: (*good[:2], AdvertisedKeys(good[2].peer, good[2].keys, good[1].signature)),
            "has not signed these keys",
        ),
        (lambda good: good[::-1], "not sorted by id"),
    ],
)
def test_a_list_that_is_wrong_is_refused(adverts, sentence: str) -> None:
    _, parties, good = table()
    with pytest.raises(AggregationAborted, match=sentence):
        parties[0].join(adverts(good))


def test_strangers_are_refused() -> None:
    known = {signer(seat).peer_id for seat in (0, 1)}
    _, parties, good = table(floors=SiteMinimums(admits=lambda peer: peer in known))
    with pytest.raises(AggregationAborted, match=f"{signer(2).peer_id} is on the list of sites, but is not admitted"):
        parties[0].join(good)


def test_nothing_comes_twice_or_before_the_list() -> None:
    _, parties, good = table()
    with pytest.raises(AggregationAborted, match="there is no list of sites yet"):
        parties[0].sign(bytes(32))
    parties[0].join(good)
    assert parties[0].others == (parties[1].me, parties[2].me)
    with pytest.raises(AggregationAborted, match="belongs after ADVERTISED"):
        parties[0].join(good)


def test_the_collector_takes_one_signed_summand_of_each_and_needs_them_all() -> None:
    collector, parties, good = table()
    words, digest = np.arange(SIZE, dtype=np.uint64), bytes(32)
    for party in parties:
        party.join(good)
    with pytest.raises(AggregationAborted, match="has not signed a contribution"):
        collector.add(parties[0].me, words, digest, parties[1].sign(digest))
    with pytest.raises(AggregationAborted, match="of the wrong size"):
        collector.add(parties[0].me, words[1:], digest, parties[0].sign(digest))
    for party in parties:
        with pytest.raises(AggregationAborted, match="has not sent its contribution"):
            collector.total()
        collector.add(party.me, words, digest, party.sign(digest))
    with pytest.raises(AggregationAborted, match="has not signed a contribution that was asked for"):
        collector.add(parties[0].me, words, digest, parties[0].sign(digest))
    assert np.array_equal(collector.total(), 3 * words)
    assert repr(collector) == "<Collector of session nonce, 3 of 3 added>"


def test_nobody_enlists_another() -> None:
    collector, parties, _ = table()
    with pytest.raises(AggregationAborted, match="has sent another site's keys"):
        collector.enlist(parties[0].me, parties[1].advert)


def test_what_is_wiped_agrees_on_nothing() -> None:
    _, parties, good = table()
    parties[0].join(good)
    parties[0].wipe()
    with pytest.raises(AggregationAborted, match="its key has been deleted"):
        parties[0]._agreed(parties[1].me)
