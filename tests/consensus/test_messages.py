import pytest

from p2pfl.consensus.events import LeaderElected
from p2pfl.consensus.messages import Consult, Endorse, Endorsed, Follow, Promised, Stand, VoterState
from p2pfl.consensus.seating import MOST_SEATS
from p2pfl.consensus.voter import Refusal
from p2pfl.errors import RemoteProtocolError
from p2pfl.wire.codec import Incoming, decode, encode, pack, unpack
from tests.consensus.certificates import certificate, committed


def sent(message):
    return decode(type(message), unpack(pack("ask", 1, encode(message)))[2])


@pytest.mark.parametrize(
    "message",
    [
        VoterState(3, 7),
        Consult(3, 7),
        Follow(3, None),
        Follow(3, committed(round=6)),
        Stand(3, 7),
        Promised(certificate(4, term=2)),
        Promised(refusal=Refusal("no", 3, 7, committed(round=6))),
        Endorse(certificate(7, term=3)),
        Endorsed("a signature"),
        Endorsed(refusal=Refusal("no", 3, 7)),
    ],
    ids=repr,
)
def test_what_is_sent_is_what_arrives(message):
    assert sent(message) == message


def test_a_statement_that_was_signed_is_the_same_at_the_other_end():
    assert sent(Endorse(committed())).certificate.statement == committed().statement


@pytest.mark.parametrize("kind", [VoterState, Consult, Stand])
@pytest.mark.parametrize(("term", "rounds"), [(0, 0), (-1, 0), (1, -1), (1 << 54, 0), (1, 1 << 54)])
def test_terms_and_rounds_are_within_reason(kind, term, rounds):
    with pytest.raises(RemoteProtocolError, match=f"{kind.tag}: term"):
        decode(kind, Incoming(kind.tag, {"term": term, "rounds": rounds}, ()))


def test_certificates_too():
    with pytest.raises(ValueError, match=r"term 0 .* is out of range"):
        Endorse(certificate(term=0))
    with pytest.raises(ValueError, match=r"term 0 .* is out of range"):
        Follow(0, None)


def test_a_certificate_of_four_hundred_voters_fits_a_head():
    """256 KiB: a promise with 400 contributions, a refusal with 400 and a quorum of signatures."""
    from dataclasses import replace

    from p2pfl.journal.certificate import Contribution

    many = tuple(Contribution(seat, "p" * 52, "h" * 64, 12.5) for seat in range(400))
    large = replace(certificate(), contributions=many, signatures={f"{seat:052}": "s" * 128 for seat in range(201)})
    assert len(encode(Follow(1, large)).json) < 256 * 1024 - 100


def test_one_line_for_people():
    assert str(LeaderElected(3, 2)) == "seat 2 leads in term 3"


def test_the_largest_certificate_of_a_group_fits_a_head():
    ids = [f"{number:052}" for number in range(MOST_SEATS)]
    seats = {each: 2**30 + number for number, each in enumerate(ids)}
    voters = dict(list(seats.items())[:128])
    largest = certificate(seats=seats, voters=voters, signatures=dict.fromkeys(voters, "s" * 128))
    assert len(encode(Follow(1, largest)).json) < 64 * 1024
