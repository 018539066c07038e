"""Invitations on both hosts: where they are kept, and what a node makes of them."""

import io
import os
import socket
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from p2pfl.course.hosting.node_process import network_access as inviting
from p2pfl.course.hosting.node_process.network_access import (
    HUB_KEY,
    accept,
    accepted_last,
    address_for_others,
    directions,
    find_invitation,
    new_invitation,
    offer,
    offered,
)
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.errors import ConfigError, HandshakeFailed, IdentityError, UntrustedPeer
from p2pfl.host.link_options import make_transport
from p2pfl.link.base import Link


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_the_hub_keeps_its_key_and_its_invitation() -> None:
    invitation = new_invitation("hub.example:7700")
    assert new_invitation("hub.example:7700") == invitation
    assert offered() is None
    options = ProcessOptions(network_key=HUB_KEY, network="north sea")
    made = offer(options, invitation.hub, ["ws://hub.example:7701/p2pfl/v1"])
    assert made == offered() == replace(invitation, address="hub.example:7701", network="north sea")
    assert {file.stat().st_mode & 0o777 for file in Path(".p2pfl").iterdir()} == {0o600}


def test_who_accepts_needs_no_other_file() -> None:
    assert accepted_last() is None
    first, second = new_invitation("hub.example:7700"), replace(new_invitation("b:1"), hub=Identity.generate().peer_id)
    options = [ProcessOptions(**accept(each)) for each in (first, second)]
    assert [each.peers for each in options] == [("hub.example:7700",), ("b:1",)]
    assert options[0].policies == ("network_key",)
    assert options[0].network_key is not None and options[0].network_key.stat().st_mode & 0o777 == 0o600
    os.utime(options[0].network_key, ns=(0, 0))
    assert accepted_last() == second


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_an_invitation_comes_from_a_text_a_file_or_standard_input(
    encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    invitation = new_invitation("hub.example:7700")
    file = Path("mail p2pfl1.txt")
    file.write_text(f"Please join:\n{invitation.text}\n", encoding)
    monkeypatch.setattr(sys, "stdin", io.StringIO(f"{invitation.text}\n"))
    assert find_invitation(invitation.text) == find_invitation(str(file)) == find_invitation("-") == invitation
    assert find_invitation(f"{' ' * 300}{invitation.text}") == invitation


def test_a_text_that_is_none_is_refused_and_no_secret_shown() -> None:
    with pytest.raises(ConfigError, match=r"^'mail\.txt' is neither a file nor an invitation"):
        find_invitation("mail.txt")
    text = new_invitation("hub.example:7700").text[6:]
    with pytest.raises(ConfigError, match=r"^this is not an invitation") as refused:
        find_invitation(text)
    assert text[:20] not in str(refused.value)


def test_others_get_an_ip_address_in_place_of_this_machines_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "ward-3")
    monkeypatch.setattr(inviting, "own_host", lambda: "10.1.2.3")
    assert address_for_others("ws://ward-3:7700/p2pfl/v1") == "10.1.2.3:7700"
    assert address_for_others("hub.example:7700") == "hub.example:7700"
    assert address_for_others("wss://ward-3:7700/p2pfl/v1") == "wss://ward-3:7700/p2pfl/v1"  # as in its certificate
    monkeypatch.setattr(inviting, "own_host", lambda: "")
    assert address_for_others("ws://ward-3:7700/p2pfl/v1") == "ward-3:7700"


def test_the_terminal_shows_a_line_to_type() -> None:
    invitation = new_invitation("10.0.0.1:7700")
    warning, line = directions(invitation, ["--data", "of ward.csv", "--code", "./mine.py:Net"])
    assert "send it in a safe way" in warning
    assert line == f"p2pfl join {invitation.text} --data 'of ward.csv' --code ./mine.py:Net"
    warning, line = directions(replace(invitation, address="127.0.0.1:7700"), ())
    assert "this host only" in warning
    assert line.startswith("p2pfl join p2pfl1") and "--data" not in line


@pytest.mark.slow
@pytest.mark.sockets
async def test_no_other_node_can_take_the_place_of_the_hub() -> None:
    """Not even one that has the network key."""
    key = Path("shared.key")
    NetworkKey.generate().save(key)
    links: list[Link] = []
    with ExitStack() as held:
        hub, locked = make_transport(ProcessOptions(identity=Path("hub.key"), network_key=key))
        held.enter_context(locked)
        listener = await hub.listen("127.0.0.1:0", links.append)
        invitation = offer(ProcessOptions(network_key=key), hub.peer_id, listener.addresses)
        guest, locked = make_transport(ProcessOptions(identity=Path("guest.key"), **accept(invitation)))
        held.enter_context(locked)
        link = await guest.dial(invitation.address)
        assert link.remote == hub.peer_id
        await link.close()
        for changed, error in (
            (replace(invitation, hub=Identity.generate().peer_id), UntrustedPeer),
            (replace(invitation, key=NetworkKey.generate()), HandshakeFailed),
        ):
            deceived, locked = make_transport(ProcessOptions(identity=Path("other.key"), **accept(changed)))
            with locked, pytest.raises(error):
                await deceived.dial(invitation.address)
        await listener.close()


def test_a_stored_invitation_must_be_secret() -> None:
    options = ProcessOptions(**accept(new_invitation("hub.example:7700")))
    assert options.network_key is not None
    options.network_key.chmod(0o644)
    with pytest.raises(IdentityError, match="accessible to other users"):
        make_transport(options)
