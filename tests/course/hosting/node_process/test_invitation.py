"""An invitation survives mail programs, and a damaged one is never taken for another."""

import doctest
import textwrap
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.crypto.identity import NetworkKey, peer_id_of
from p2pfl.errors import ConfigError
from p2pfl.node.credentials import invitation
from p2pfl.node.credentials.invitation import Invitation, is_invitation

hosts = st.from_regex(r"[a-z]([a-z0-9-]{0,60}[a-z0-9])?(\.[a-z]{2,10}){0,3}|\[fe80::[0-9a-f]{1,4}\]", fullmatch=True)
networks = st.just("p2pfl") | st.text(st.characters(codec="utf-8"), min_size=1, max_size=20).filter(str.isprintable)
secrets = st.binary(min_size=32, max_size=32)
invitations = st.builds(
    lambda host, port, identity, key, network: Invitation(
        f"{host}:{port}", peer_id_of(identity), NetworkKey(key), network
    ),
    hosts, st.integers(1, 65535), secrets, secrets, networks,
)  # fmt: skip
ONE = Invitation("192.168.1.20:7700", peer_id_of(bytes(32)), NetworkKey(bytes(range(32))))


@pytest.mark.slow
@given(invitations)
def test_the_text_has_everything(sent: Invitation) -> None:
    assert sent.text.isalnum() and sent.text.isascii()
    assert Invitation.parse(sent.text) == sent


@pytest.mark.parametrize(
    "change",
    [
        lambda text: f"  {text}\r\n",
        lambda text: "\n".join(textwrap.wrap(text, 72)),
        lambda text: "\n".join(f"> {line}" for line in textwrap.wrap(text, 60)),
        lambda text: "=\n".join(textwrap.wrap(text, 76)),
        lambda text: f"\u201c{text}\u201d.",
        lambda text: "\u200b".join(text),
        lambda text: text.capitalize(),
        str.upper,
        lambda text: f"Dear all,\nplease type\n\n    p2pfl join {text} --data patients.csv\n\nYours, A.",
    ],
    ids=["spaces", "wrapped", "reply", "quoted-printable", "quotes", "zero-width", "sentence", "capitals", "mail"],
)
def test_what_mail_programs_do_to_it_does_no_harm(change) -> None:
    assert is_invitation(change(ONE.text))
    assert Invitation.parse(change(ONE.text)) == ONE


@pytest.mark.slow
@given(invitations, st.integers(1, 10**12), st.just("") | secrets.map(peer_id_of))
def test_the_ending_follows_the_text_of_older_releases(older: Invitation, since: int, author: str) -> None:
    sent = replace(older, since=since, author=author)
    assert sent.text.isalnum() and sent.text.startswith(older.text)
    assert Invitation.parse(f"{sent.text.upper()}\nThanks") == sent
    assert Invitation.parse(f"{older.text}\n0176 555") == older


def test_a_damaged_or_incomplete_ending_is_refused() -> None:
    text = replace(ONE, since=1_800_000_000).text
    cut = [text[:at] for at in range(len(ONE.text) + 1, len(text))]
    changed = [text[:at] + "ab"[text[at] == "a"] + text[at + 1 :] for at in range(len(ONE.text) + 3, len(text))]
    for other in (*cut, *changed):
        with pytest.raises(ConfigError):
            Invitation.parse(other)


@pytest.mark.slow
@given(invitations, st.data())
def test_a_damaged_one_is_refused(sent: Invitation, data: st.DataObject) -> None:
    text = sent.text
    start = data.draw(st.integers(0, len(text) - 1))
    end = data.draw(st.integers(start, min(len(text), start + 10)))
    other = text[:start] + data.draw(st.text("abcdefghijklmnopqrstuvwxyz0123456789 ", max_size=10)) + text[end:]
    try:
        assert Invitation.parse(other) == sent
    except ConfigError as error:
        assert str(error).count("\n") == 0
        assert text[10:30] not in str(error)


@pytest.mark.slow
@pytest.mark.parametrize("length", range(len(ONE.text)))
def test_a_part_is_refused(length: int) -> None:
    with pytest.raises(ConfigError, match=r"^(this is not an invitation|the invitation is incomplete); copy"):
        Invitation.parse(ONE.text[:length])


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("", "this is not an invitation"),
        ("hub.example:7700", "this is not an invitation"),
        (ONE.text.replace("p2pfl1", "p2pfl0"), "a newer p2pfl has made this invitation"),
        (ONE.text[:50] + ("a" if ONE.text[50] != "a" else "b") + ONE.text[51:], "the invitation is damaged"),
        (ONE.text[:50] + "1" + ONE.text[51:], "the invitation is damaged"),
    ],
)
def test_a_refusal_says_what_to_do(text: str, sentence: str) -> None:
    with pytest.raises(ConfigError, match=f"{sentence}.*; (copy|install)"):
        Invitation.parse(text)


@pytest.mark.parametrize(
    ("address", "network", "sentence"),
    [
        ("hub", "p2pfl", "the port is missing"),
        ("hub:0", "p2pfl", "port 0"),
        ("hub:1", "\x1b[2J", "invisible characters"),
        ("hub:1", "n" * 250, "at most 255"),
    ],
)
def test_nobody_is_invited_to_nowhere(address: str, network: str, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        Invitation(address, ONE.hub, ONE.key, network)


def test_the_key_is_not_shown() -> None:
    assert "\\x0" not in repr(ONE)


def test_examples() -> None:
    assert doctest.testmod(invitation).failed == 0
