"""The test of equal secrets."""

from p2pfl.crypto.equality import EqualityTest


def test_only_equal_secrets_give_equal_proofs():
    own = EqualityTest(b"7 of 20", b"a" * 32)
    for secret in (b"7 of 20", b"8 of 20"):
        other = EqualityTest(secret, b"b" * 32)
        assert other.point != own.point
        assert (own.proof(other.point) == other.proof(own.point)) == (secret == b"7 of 20")


def test_an_invalid_point_gets_no_proof():
    neutral = b"\x01" + bytes(31)
    assert [EqualityTest(b"", b"a" * 32).proof(point) for point in (neutral, b"short")] == [None, None]
