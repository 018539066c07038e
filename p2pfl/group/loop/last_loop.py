"""The loop of rounds that `Group.finish` and the end of a group's `with` refer to."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from p2pfl.errors import UserError
from p2pfl.group.loop.rounds import GroupRounds

__all__ = ["LastLoop"]

log = logging.getLogger("p2pfl.events")


class LastLoop:
    """The last loop of rounds that a program has begun."""

    def __init__(self) -> None:
        self._rounds: GroupRounds[Any] | None = None

    def begin(self, rounds: GroupRounds[Any]) -> None:
        if self._rounds is not None and self._rounds.is_open:
            raise UserError("another loop of rounds is under way; end it first, or pass both models as a list")
        if self._rounds is not None:
            self._rounds.tell_of_dropped()
        self._rounds = rounds

    async def finish(self) -> None:
        if self._rounds is None:
            raise UserError("finish ends a loop of rounds, and none has begun; call it within group.rounds")
        await self._rounds.finish()

    def close(self, error: type[BaseException] | None) -> type[BaseException] | None:
        """End the loop, as the group is left with this error or none. Returns the error that has ended the program."""
        rounds = self._rounds
        if rounds is None:
            return error
        if error is None and rounds.is_interrupted:
            error = asyncio.CancelledError  # its rounds go on after a restart, and the others wait if they need it
            if rounds.failure is not None:
                log.error("the task with the loop of rounds has failed; a restart resumes it", exc_info=rounds.failure)
        rounds.close()
        if error is None:
            rounds.tell_of_dropped()
        return error
