"""Counts the work of a `Group` whose members join, and then make a masked mean by slices; see large_groups.py."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from unittest.mock import patch

import numpy as np

from p2pfl import Group
from p2pfl.crypto import identity
from p2pfl.link.base import Link
from p2pfl.sim.loop import run_virtual
from p2pfl.sums.sliced.messages import MaskedSlice
from p2pfl.wire.message import wire_tag_of
from p2pfl.wire.packet import Packet
from tests.peer_protocol.members import Hosts

NUMBERS = 1 << 18
_SLICE = f'"{wire_tag_of(MaskedSlice)}"'.encode()
_TAG_BYTES = 64  # at the start of a packet's head


@dataclass(frozen=True, slots=True)
class Work:
    """That of all members together."""

    signature_checks: int
    messages: int
    bytes: int
    slices: int
    cpu_seconds: float

    def __sub__(self, earlier: Work) -> Work:
        return Work(*(now - then for now, then in zip(astuple(self), astuple(earlier), strict=True)))


class Meter:
    """Counts the packets of a network, and the signature checks of this process."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()

    def watch(self, link: Link, packet: Packet) -> None:
        self._counts.update(messages=1, bytes=packet.size, slices=_SLICE in bytes(packet.head[:_TAG_BYTES]))

    @contextmanager
    def counting_checks(self) -> Iterator[None]:
        """Every check of an Ed25519 signature ends in this function of libsodium."""
        check = identity.crypto_sign_open

        def counted(signed: bytes, key: bytes) -> bytes:
            self._counts["checks"] += 1
            return check(signed, key)

        with patch.object(identity, "crypto_sign_open", counted):
            yield

    def read(self) -> Work:
        counts = self._counts
        return Work(counts["checks"], counts["messages"], counts["bytes"], counts["slices"], time.process_time())


def joining_and_step(members: int, numbers: int = NUMBERS, start_seconds: float = 0.0) -> tuple[Work, Work]:
    """The work until all members have made a first sum of one number, and that of a mean of so many numbers.

    `start_seconds`: from the start of the first member to that of the last.
    """
    return run_virtual(_joining_and_step(members, numbers, start_seconds))


async def _joining_and_step(members: int, numbers: int, start_seconds: float) -> tuple[Work, Work]:
    meter = Meter()
    hosts = Hosts(members, latency=0.02, watch=meter.watch)
    everybody = asyncio.Barrier(members)
    readings = [meter.read()]

    async def read_when_quiet() -> None:
        if await everybody.wait() == 0:
            await asyncio.sleep(1)
            readings.append(meter.read())
        await everybody.wait()

    async def program(group: Group, number: int) -> None:
        await everybody.wait()
        await group.sum({"members": 1})
        await read_when_quiet()
        mean = await group.average({"w": np.full(numbers, number, np.float32)}, weight=1)
        assert len(group.contributors) == members, "an update is missing"
        assert np.allclose(mean["w"], (members - 1) / 2, atol=0.01), "the mean is wrong"
        await read_when_quiet()

    with meter.counting_checks():
        for number in range(members):
            hosts.start(number, program)
            if start_seconds:
                await asyncio.sleep(start_seconds / members)
        outcomes = await hosts.outcomes()
    assert outcomes == [None] * members, outcomes
    start, joined, stepped = readings
    assert stepped.slices > joined.slices, "the mean is too small for slices"
    return joined - start, stepped - joined
