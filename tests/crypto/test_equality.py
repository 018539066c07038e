"""The test of equal secrets."""

from p2pfl.crypto.equality import EqualityTest

OWN = EqualityTest("north", b"7 of 20", b"a" * 32)


def test_only_an_equal_secret_gives_a_proof_that_holds():
    for secret in (b"7 of 20", b"8 of 20"):
        other = EqualityTest("south", secret, b"b" * 32)
        assert other.point != OWN.point
        assert OWN.is_proven("south", other.point, other.proof_for("north", OWN.point)) == (secret == b"7 of 20")


def test_a_proof_holds_only_between_its_parties_and_in_its_direction():
    other = EqualityTest("south", b"7 of 20", b"b" * 32)
    assert not OWN.is_proven("west", other.point, other.proof_for("north", OWN.point))
    assert not OWN.is_proven("south", other.point, other.proof_for("west", OWN.point))
    assert not OWN.is_proven("south", other.point, OWN.proof_for("south", other.point))


def test_a_party_neither_answers_nor_believes_itself():
    again = EqualityTest("north", b"7 of 20", b"b" * 32)
    assert again.proof_for("north", OWN.point) is None
    assert not OWN.is_proven("north", again.point, again.proof_for("south", OWN.point))
    assert not OWN.is_proven("south", again.point, again.proof_for("south", OWN.point))


def test_an_invalid_point_gets_no_proof():
    neutral = b"\x01" + bytes(31)
    assert [OWN.proof_for("south", point) for point in (neutral, b"short")] == [None, None]
