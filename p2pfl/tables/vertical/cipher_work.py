"""Runs a party's work on ciphertexts as jobs of its compute, and prepares noise while the party waits.

A job states its cost, so that it takes virtual time in a simulation. Costs are counted in products of two ciphertexts.
"""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from p2pfl.compute.job import CipherJob, Compute
from p2pfl.crypto.ciphertexts import Sealer
from p2pfl.node.node import Node

__all__ = ["CipherWork", "KeyWork"]


_EXAMPLES = 0.07  # the cost of a product with 3072 bits: 14 microseconds at the default speed of a simulated device
_GROWTH = 1.6  # the time of a product grows with this power of the key's size
_HALF = 0.5**_GROWTH  # the cost of a product modulo the square of one prime
_CHUNK = 32  # noises in one job; work that is needed now waits for the end of that job


class CipherWork:
    """The work of one party, one job at a time."""

    def __init__(self, compute: Compute, key_bits: int) -> None:
        self._compute, self._bits = compute, key_bits
        self._turn = asyncio.Lock()

    async def add[ResultT](self, products: float, sent: int, call: Callable[..., ResultT], *args: object) -> ResultT:
        """Run a call that takes so many products for its sums, and packs and refreshes `sent` ciphertexts."""
        return await self._run(products + 2 * sent * self._bits, partial(call, *args))

    async def _run[ResultT](self, products: float, call: Callable[[], ResultT]) -> ResultT:
        examples = math.ceil(products * _EXAMPLES * (self._bits / 3072) ** _GROWTH)
        async with self._turn:
            return await self._compute.run(CipherJob(call, examples))


class KeyWork(CipherWork):
    """The work of the party with the key."""

    def __init__(self, compute: Compute, sealer: Sealer) -> None:
        super().__init__(compute, sealer.public.n.bit_length())
        self.stock = 0
        """The number of encryptions for which to prepare noise."""
        self._sealer = sealer
        self._is_waiting = self._is_preparing = False

    async def seal[ResultT](self, count: int, call: Callable[..., ResultT], *args: object) -> ResultT:
        """Run a call that encrypts `count` numbers."""
        unprepared = max(0, count - len(self._sealer.prepared))
        return await self._run(count + unprepared * self._sealer.products * _HALF, partial(call, *args))

    async def open[ResultT](self, count: int, call: Callable[..., ResultT], *args: object) -> ResultT:
        """Run a call that decrypts `count` ciphertexts."""
        return await self._run(count * (self._bits + self._sealer.products) * _HALF, partial(call, *args))

    @contextmanager
    def waiting(self, node: Node) -> Iterator[None]:
        """Fill the stock of noise while the party waits for others."""
        self._is_waiting = True
        if not self._is_preparing:
            self._is_preparing = True
            node.spawn(self._prepare())
        try:
            yield
        finally:
            self._is_waiting = False

    async def _prepare(self) -> None:
        sealer = self._sealer
        try:
            while self._is_waiting and (count := min(_CHUNK, self.stock - len(sealer.prepared))) > 0:
                sealer.prepared.extend(await self._run(count * sealer.products * _HALF, partial(self._noises, count)))
        finally:
            self._is_preparing = False

    def _noises(self, count: int) -> list[int]:
        return [self._sealer.fresh_noise() for _ in range(count)]
