"""Only a process with a node's own key can stop it. Whole hosts are in tests/end_to_end/test_operators.py."""

import asyncio
from types import SimpleNamespace

import pytest

from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.host.duplicate_identity import DenyProcess, TwinFound, TwinGuard


def hub_of(identity: Identity) -> SimpleNamespace:
    transport = SimpleNamespace(signer=IdentitySigner(identity))
    return SimpleNamespace(label="hub", node=SimpleNamespace(id=identity.peer_id, transport=transport))


async def test_only_the_signature_of_an_older_twin_counts():
    older, guard, younger = sorted((TwinGuard() for _ in range(3)), key=lambda each: each.caps["process"])
    hub = hub_of(Identity.generate())
    ask = DenyProcess(guard.caps["process"])
    stranger = await older.deny(ask, hub_of(Identity.generate()))
    of_another = await guard.deny(DenyProcess("another"), hub)
    for proof in (stranger, of_another, await guard.deny(ask, hub), await younger.deny(ask, hub)):
        await guard.found(TwinFound("a:1", "b:2", proof.signature), hub)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await guard.proven()
    await guard.found(TwinFound("a:1", "b:2", (await older.deny(ask, hub)).signature), hub)
    assert "hub sees it at a:1, and this host at b:2" in str(await guard.proven())
