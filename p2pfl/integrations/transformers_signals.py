"""Tells a stop by a signal from a decision to stop. Hugging Face's `Trainer` has one flag for both."""

import signal
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

__all__ = ["StopSignals"]

_NAMES = ("SIGTERM", "SIGINT", "SIGUSR1")  # Slurm is often told to warn of the time limit with the last
_EXIT_BY_SIGNAL = 128  # a shell adds the signal's number to this


class StopSignals:
    """Notes the signals that the script or `enable_jit_checkpoint` handles, and passes them on."""

    def __init__(self) -> None:
        self.exit_code: int | None = None
        """That of a process which the last signal has ended; None if none has come."""
        self._handlers: dict[int, tuple[Any, Any]] = {}  # by signal: ours, and the one that it calls

    def watch(self) -> None:
        """It may be called again, for handlers that were set since."""
        if threading.current_thread() is not threading.main_thread():  # no other may set a handler
            return
        for number in (getattr(signal, name) for name in _NAMES if hasattr(signal, name)):
            handler = signal.getsignal(number)
            if callable(handler) and handler is not signal.default_int_handler and number not in self._handlers:
                noting = partial(self._note, handler)
                self._handlers[number] = noting, handler
                signal.signal(number, noting)

    def close(self) -> None:
        for number, (noting, handler) in self._handlers.items():
            if signal.getsignal(number) is noting:
                signal.signal(number, handler)
        self._handlers = {}

    def _note(self, handler: Callable[[int, Any], object], number: int, frame: Any) -> None:
        self.exit_code = _EXIT_BY_SIGNAL + number
        handler(number, frame)
