"""Makes members of a masked sum deal or reveal wrong shares, with valid signatures."""

import hashlib

from p2pfl.crypto.shares import PRIME, split
from p2pfl.sums.protocols import secagg_client
from p2pfl.sums.protocols.secagg_client import Client


def change_share(client, owner):
    """Change a client's shares of both seeds of one owner. The errors of several clients do not cancel."""
    for index, byte in enumerate(hashlib.sha256(client.me.encode()).digest()[:16]):
        client._held[owner][index] ^= byte
        client._held[owner][32 + index] ^= byte


def split_wrongly(*given):
    """The share at the first place is wrong."""
    shares = split(*given)
    return {**shares, 1: (shares[1] + 1) % PRIME}


def reveal_wrongly(monkeypatch, is_liar):
    """`is_liar`: gets a member's id."""
    reveal = Client.reveal

    def changed(client):
        if is_liar(client.me):
            for owner in client._held:
                change_share(client, owner)
        return reveal(client)

    monkeypatch.setattr(Client, "reveal", changed)


def deal_wrongly(monkeypatch, is_liar):
    """The liar deals the shares of other seeds than its own."""
    share = Client.share

    def changed(client, *given, **options):
        with monkeypatch.context() as patch:
            if is_liar(client.me):
                patch.setattr(secagg_client, "split", lambda secret, *rest: split(secret ^ 1, *rest))
            return share(client, *given, **options)

    monkeypatch.setattr(Client, "share", changed)
