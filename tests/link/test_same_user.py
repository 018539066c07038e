"""Nodes without a key link only to those of their own user."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.errors import UntrustedPeer
from p2pfl.link.encrypted import same_user
from p2pfl.link.encrypted.handshake import Handshake, offered_subprotocols
from p2pfl.link.encrypted.same_user import UserKey
from p2pfl.link.trust import AllowList, Open, Tofu
from p2pfl.link.web.websocket import WebSocketTransport

ALICE, BOB = Identity.generate(), Identity.generate()


@pytest.fixture(autouse=True)
def key_file(tmp_path, monkeypatch):
    monkeypatch.setattr(same_user, "_SHARED_FOLDER", tmp_path)
    return tmp_path / f"p2pfl-user-{os.geteuid()}.key"


def settings(identity, trust, *, is_other_user=False, key=None):
    security = WebSocketTransport(identity, trust=trust, network_key=key)._security
    if is_other_user and security.user_key is not None:
        other = NetworkKey.generate()
        security.user_key._read = lambda: other
    return security


def shake(dialler, listener):
    terms = {"offered": offered_subprotocols(), "chosen": offered_subprotocols()[0]}
    near = Handshake(dialler, initiator=True, label="127.0.0.1:7700", **terms)
    far = Handshake(listener, initiator=False, **terms)
    far.receive(near.receive(far.receive(near.begin())))
    return far.channel


def test_nodes_of_one_user_link_whatever_their_homes(monkeypatch, key_file):
    listener = settings(BOB, Open())
    key_file.unlink()  # as the system does with old files
    for name in ("HOME", "XDG_DATA_HOME", "TMPDIR"):
        monkeypatch.setenv(name, "/no/such/folder")
    assert shake(settings(ALICE, Open()), listener).remote_caps == {}
    assert key_file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("careful", ["dialler", "listener", "tofu"])
def test_another_user_is_refused_at_either_end(careful, tmp_path):
    own = settings(ALICE, Tofu(tmp_path / "known.json") if careful == "tofu" else Open())
    other = settings(BOB, Open(insecure_open=True), is_other_user=True)
    with pytest.raises(UntrustedPeer, match=r"another user.*p2pfl key"):
        shake(*((own, other) if careful == "dialler" else (other, own)))


def test_two_users_link_by_a_key_a_list_or_a_pin(tmp_path):
    key = NetworkKey.generate()
    assert shake(settings(ALICE, Open(), key=key), settings(BOB, Open(), key=key, is_other_user=True)).remote
    listing = settings(BOB, AllowList([ALICE.peer_id]), is_other_user=True)
    assert shake(settings(ALICE, AllowList([BOB.peer_id])), listing).remote
    assert shake(settings(ALICE, Tofu(tmp_path / "known.json")), listing).remote


def test_a_proof_serves_only_its_node():
    with pytest.raises(UntrustedPeer):
        UserKey().check(BOB.peer_id, UserKey().proof(ALICE.peer_id))


def test_first_starts_at_once_get_one_key():
    with ThreadPoolExecutor(8) as threads:
        assert len(set(threads.map(UserKey().proof, ["a"] * 8))) == 1


def test_a_key_that_another_user_has_put_there_is_not_used(key_file, monkeypatch):
    user = os.geteuid() + 1
    NetworkKey.generate().save(key_file.with_name(f"p2pfl-user-{user}.key"))
    monkeypatch.setattr(os, "geteuid", lambda: user)
    with pytest.raises(UntrustedPeer, match=r"belongs to another user.*p2pfl key"):
        shake(settings(ALICE, Open()), settings(BOB, Open()))
    assert shake(settings(ALICE, AllowList([BOB.peer_id])), settings(BOB, AllowList([ALICE.peer_id]))).remote
