"""No kind of sum accepts a member's key a second time in another form, which would make two masks cancel."""

import pytest

from p2pfl.crypto.masks import agree
from p2pfl.errors import AggregationAborted
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols import exact
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.protocols.unanimous import Party
from p2pfl.sums.secagg import AggregationSession
from tests.sums.session import signer, terms


def with_top_bit(key):
    return key[:-1] + bytes([key[-1] ^ 0x80])


def with_point_of_order_two(key):
    """On a Montgomery curve, adding that point inverts the coordinate."""
    return pow(int.from_bytes(key, "little"), -1, 2**255 - 19).to_bytes(32, "little")


FORMS = pytest.mark.parametrize("form", [with_top_bit, with_point_of_order_two])


@FORMS
@pytest.mark.parametrize(("kind", "join"), [(Client, Client.share), (Party, Party.join)])
def test_a_member_of_a_session_refuses(kind, join, form):
    session = AggregationSession("run", 0, "nonce", "model", terms(3))
    cheater, victim, copied = (kind(session, signer(seat), SiteMinimums()) for seat in range(3))
    key = copied.advert.parts[0]
    assert form(key) != key and agree(b"k" * 32, form(key)) == agree(b"k" * 32, key)
    cheater._advertise(form(key) + b"".join(cheater.advert.parts[1:]))
    with pytest.raises(AggregationAborted, match="same key"):
        join(victim, [cheater.advert, victim.advert, copied.advert])


@FORMS
def test_a_site_of_an_exact_sum_refuses(form):
    victim, copied = (exact.PairMasks("scope", signer(seat)) for seat in (1, 2))
    key = form(copied.advert.key)
    forged = exact.SignedKey(signer(0).peer_id, key, signer(0).sign(exact._statement("scope", key)))
    with pytest.raises(AggregationAborted, match="same key"):
        victim.join([forged, victim.advert, copied.advert])
    assert victim.joined is None
