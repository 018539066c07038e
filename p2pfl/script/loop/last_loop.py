"""The loop of rounds that `Group.finish`, a later score and the end of a group's `with` refer to."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from p2pfl.errors import RoundsAbandoned, UserError
from p2pfl.script.backend.tree_calls import TreeCall
from p2pfl.script.loop.rounds import GroupRounds
from p2pfl.sums.trees.flat import FlatTree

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
            self._rounds.stop_watching_task()
        self._rounds = rounds

    @property
    def round(self) -> int:
        """The last round that this loop has begun, from 1; 0 before."""
        return 0 if self._rounds is None else self._rounds.last_begun

    def watching[TreeT](
        self, asked: TreeCall[TreeT], read: Callable[[], FlatTree[Any]] | None = None
    ) -> TreeCall[TreeT]:
        """The same call, with the weight that this loop allows. It can ask whether the script has changed the model.

        `read`: gives the call's tree, if this process does not have all of it.
        """
        if self._rounds is None:
            return asked
        if asked.operation != "start_from":
            read = read or partial(FlatTree.borrowed, asked.tree)
            asked = asked._replace(weight=self._rounds.weight_of_call(read, asked.weight))
        return asked._replace(has_changed_model=self._rounds.has_changed_model)

    async def finish(self) -> None:
        if self._rounds is None:
            raise UserError("finish ends a loop of rounds, and none has begun; call it within group.rounds")
        await self._rounds.finish()

    def close(self, error: type[BaseException] | None) -> type[BaseException] | None:
        """End the loop, as the group is left with this error or none. Returns the error that has ended the program."""
        rounds = self._rounds
        if rounds is None:
            return error
        # This site leaves in good order. After a silent exit, a site that comes later would wait for it for ever.
        if error is RoundsAbandoned:
            error = None
        if error is None and rounds.is_interrupted:
            error = asyncio.CancelledError  # its rounds go on after a restart, and the others wait if they need it
            if rounds.failure is not None:
                log.error("the task with the loop of rounds has failed; a restart resumes it", exc_info=rounds.failure)
        rounds.close()
        rounds.stop_watching_task()
        if error is None:
            rounds.tell_of_dropped()
        return error
