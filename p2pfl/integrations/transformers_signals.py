"""Tells a stop by a signal from a decision to stop. Hugging Face's `Trainer` has one flag for both."""

from __future__ import annotations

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
        self._received: int | None = None
        self._handlers: dict[int, tuple[Any, Any]] = {}  # by signal: ours, and the one that it calls

    @property
    def has_received(self) -> bool:
        return self._received is not None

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

    def exit_if_stopping(self, control: Any) -> None:
        """Raise SystemExit if a signal stops the trainer. After a return from `train`, the run would count as left."""
        if self._received is not None and control.should_training_stop:
            raise SystemExit(_EXIT_BY_SIGNAL + self._received)

    def _note(self, handler: Callable[[int, Any], object], number: int, frame: Any) -> None:
        self._received = number
        handler(number, frame)
