"""Signatures on statements that neighbours pass on, so that nobody can speak for another seat.

A signature holds for one run and one seat. On a transport whose ids prove nothing, as between nodes of one process,
nothing is signed, and everything is believed.
"""

import msgspec

from p2pfl.node.node import Node

__all__ = ["Claim", "is_signed", "signature_of"]

Claim = tuple[str | int | bytes, ...]
"""The fields of a statement. The first one names its purpose."""


def signature_of(node: Node, seat: int, claim: Claim) -> str:
    """Sign a claim as the node in this seat."""
    signer = node.transport.signer
    return "" if signer is None else signer.sign(_statement(node, seat, claim))


def is_signed(node: Node, seat: int, claim: Claim, signature: str) -> bool:
    """Whether the node in this seat has signed the claim. False if that node is not known."""
    if (signer := node.transport.signer) is None:
        return True
    author = node.members.last_at(seat)
    return author is not None and signer.verifies(author.id, _statement(node, seat, claim), signature)


def _statement(node: Node, seat: int, claim: Claim) -> bytes:
    return b"p2pfl gossip claim v1\0" + msgspec.json.encode([node.members.own.run, seat, *claim])
