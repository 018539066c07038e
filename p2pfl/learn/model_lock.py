"""The lock by which threads take turns with the module of a `Model`."""

import threading

from p2pfl.errors import ConfigError

__all__ = ["ModelLock"]


class ModelLock:
    """A lock that refuses the thread which holds it, since that thread would wait for itself for ever."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holder: int | None = None

    def __enter__(self) -> None:
        if self._holder == threading.get_ident():
            raise ConfigError(
                "model.using is active already, and a module holds one vector at a time; make `other = model.copy()` "
                "before the block, and give the second vector to `other.using`"
            )
        self._lock.acquire()
        self._holder = threading.get_ident()

    def __exit__(self, *_: object) -> None:
        self._holder = None
        self._lock.release()
