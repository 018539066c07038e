"""Simulated members share the checks of signatures, and still refuse all that a host would."""

from p2pfl.crypto import signing
from p2pfl.script.simulation.wiring import signer_of


def test_a_valid_signature_is_checked_once(monkeypatch):
    author, first, second = (signer_of(0, index) for index in range(3))
    signed = author.peer_id, b"once", author.sign(b"once")
    assert first.verifies(*signed)
    monkeypatch.delattr(signing, "verify_signed")
    assert second.verifies(*signed)


def test_a_valid_signature_vouches_for_no_other():
    author, other = signer_of(0, 0), signer_of(0, 1)
    signature = author.sign(b"yes")
    assert other.verifies(author.peer_id, b"yes", signature)
    for _ in range(2):
        assert not other.verifies(author.peer_id, b"no", signature)
        assert not other.verifies(other.peer_id, b"yes", signature)
        assert not other.verifies(author.peer_id, b"yes", other.sign(b"yes"))
