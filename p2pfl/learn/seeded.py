"""Seeds the default generators of torch, numpy and Python for a block, and restores them afterwards.

If the process has not loaded torch, as a client that trains with numpy only, torch's generators are left out.
"""

import hashlib
import multiprocessing
import random
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np

from p2pfl.modules.internals import call_internal
from p2pfl.system.collector import referring_instances

__all__ = [
    "SecretSeed",
    "branching",
    "device_generators",
    "drawn_from",
    "restart_loaders",
    "secret_seed",
    "seed_generators",
    "seed_words",
    "seeded",
    "seeded_in_case",
    "seeded_meanwhile",
    "set_device_generators",
]  # fmt: skip

# A thread that has seeded the generators blocks all others until it has restored them. It may seed them again.
_generators = threading.RLock()
_blocks: list[int] = []  # the seeds of the blocks that this thread is in
_TWISTER = slice(24, 24 + 8 * 624)  # in the state of torch's generator: its 624 words, of 8 bytes each


class SecretSeed(int):
    """A seed that others must not find. torch would use only 32 of its bits, few enough to try them all."""


def secret_seed(secret: bytes, seed: int, model: str) -> int:
    """Mix a secret into a seed; without one, return the seed. `model`: the hash of the model that is trained.

    Equal noise in two updates would cancel in their difference. So another model gets other random numbers.
    """
    if not secret:
        return seed
    mixed = hashlib.blake2b(f"{seed}/{model}".encode(), digest_size=8, key=secret, person=b"p2pfl-secret")
    return SecretSeed(int.from_bytes(mixed.digest()) >> 1)


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the default generators for the length of the block, and restore their state afterwards.

    A thread that also needs the lock of a model must acquire this one first.
    """
    with _generators, seeded_meanwhile(seed):
        _blocks.append(seed)
        try:
            yield
        finally:
            _blocks.pop()


@contextmanager
def seeded_meanwhile(seed: int) -> Iterator[None]:
    """Like `seeded`, for a long block, within which this thread and others have `seeded` blocks of their own."""
    with _generators:
        python, legacy, default, devices = random.getstate(), np.random.get_state(), _state(), device_generators()
        random.seed(seed)
        np.random.seed(seed_words(seed))
        if default is not None:
            _torch().default_generator.manual_seed(seed)
            _widen(seed)
        for kind in {device.partition(":")[0] for device in devices}:
            backend = _torch().get_device_module(kind)
            (backend.manual_seed if kind == "mps" else backend.manual_seed_all)(seed)
    try:
        yield
    finally:
        with _generators:
            random.setstate(python)
            np.random.set_state(legacy)
            if default is not None:
                _torch().random.set_rng_state(default)
            if devices:
                set_device_generators(devices)


@contextmanager
def seeded_in_case(seed: int, note: Callable[[bool], None], *, wait: bool) -> Iterator[None]:
    """Like `seeded`, for a block that is not expected to draw. If it was seeded, `note` learns whether it drew.

    Without `wait`, the block is not seeded while another thread has the generators. Within a seeded block, the numbers
    of that block go on.
    """
    if not _generators.acquire(blocking=wait):
        yield
        return
    try:
        if _blocks:
            yield
            return
        with seeded(seed), drawn_from() as drawn:
            yield
        note(drawn[0])
    finally:
        _generators.release()


def branching() -> Callable[[str], AbstractContextManager[None]]:
    """Give a function like `seeded`, whose seeds follow from a name and the present state of each default generator.

    So the blocks repeat their numbers from exactly those generators that the program has seeded.
    """
    roots = [hashlib.blake2b(repr(state).encode()).digest() for state in _drawn()]

    @contextmanager
    def branch(name: str) -> Iterator[None]:
        python, legacy, default = (int(secret_seed(roots[at], 0, name)) for at in (0, 1, -1))
        with seeded(default):
            random.seed(python)
            np.random.seed(seed_words(legacy))
            yield

    return branch


def seed_generators(seed: int) -> None:
    """Seed the default generators of Python and numpy and, if it is loaded, of torch on all devices."""
    random.seed(seed)
    np.random.seed(seed_words(seed))
    if _torch() is not None:
        _torch().manual_seed(seed)
        _widen(seed)


def restart_loaders() -> None:
    """Make each DataLoader with persistent workers start new ones for its next pass. Call it before a seeded round.

    A loader seeds its workers only when it starts them, with a number that it draws. So a round would depend on
    whether the process has trained the rounds before. A pass that has begun goes on with its workers.
    """
    data = sys.modules.get("torch.utils.data")
    if data is None or not multiprocessing.active_children():  # the search takes some milliseconds
        return
    for found in referring_instances(data.DataLoader):
        if getattr(found, "persistent_workers", False):
            found._iterator = None  # its workers end with the last reference to it


def _widen(seed: int) -> None:
    """Fill the whole state of torch's generator from a secret seed."""
    if isinstance(seed, SecretSeed):
        state = _state()
        words = np.frombuffer(hashlib.shake_256(seed.to_bytes(8)).digest(4 * 624), np.uint32)
        state.numpy()[_TWISTER] = words.astype(np.uint64).view(np.uint8)
        _torch().random.set_rng_state(state)


@contextmanager
def drawn_from() -> Iterator[list[bool]]:
    """Detects whether the block draws from the default generators.

    The list holds the answer once the block has ended.
    """
    found: list[bool] = []
    before = _drawn()
    yield found
    found.append(before != _drawn())


def seed_words(seed: int) -> list[int]:
    """A seed of 64 bits in the form that numpy takes."""
    return [seed >> shift & 0xFFFFFFFF for shift in (0, 32)]


def _drawn() -> tuple[object, ...]:
    """A value that changes with each draw from a default generator."""
    legacy = np.random.get_state(legacy=False)
    words, default = legacy["state"], _state()
    torchs = None if default is None else default.numpy().tobytes()
    return random.getstate(), words["key"].tobytes(), words["pos"], legacy["has_gauss"], torchs


def _torch() -> Any:
    return sys.modules.get("torch")


def _state() -> Any:
    """The state of torch's generator; None without torch."""
    return None if _torch() is None else _torch().random.get_rng_state()


def device_generators() -> dict[str, Any]:
    """The states of the generators of the accelerators that the process uses, by names such as `cuda:1`."""
    return {name: backend.get_rng_state(_torch().device(name)) for name, backend in _devices().items()}


def set_device_generators(states: Mapping[str, Any]) -> None:
    """Restore states from `device_generators`. Those of devices that the process does not use are left out."""
    for name, backend in _devices().items():
        if name in states:
            backend.set_rng_state(states[name], _torch().device(name))


def _devices() -> dict[str, Any]:
    """The accelerators that the process uses, each with torch's module for it. Asking an unused one would start it."""
    torch = _torch()
    if torch is None:
        return {}
    found = {} if getattr(torch.mps, "_default_mps_generator", None) is None else {"mps:0": torch.mps}
    for kind in "cuda", "xpu", call_internal(torch, "_C._get_privateuse1_backend_name"):  # that of a plug-in
        backend: Any = vars(torch).get(kind)
        if hasattr(backend, "get_rng_state") and hasattr(backend, "is_initialized") and backend.is_initialized():
            found |= {f"{kind}:{at}": backend for at in range(backend.device_count())}
    return found
