"""Shows the status of a group's member: in its folder, and on the pages of its ports."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from p2pfl.errors import JournalError, LinkClosed
from p2pfl.host.monitoring.saving import keep_saving
from p2pfl.host.monitoring.status_file import GROUP_STATUS
from p2pfl.host.token_file import MonitorOptions
from p2pfl.journal.disk import Folder
from p2pfl.peer_protocol.status.board import GroupBoard

__all__ = ["watched"]


@asynccontextmanager
async def watched(
    board: GroupBoard, options: MonitorOptions, *, owns_port: bool, is_proxied: bool
) -> AsyncIterator[None]:
    """Show a member during the block, and leave its last status in its folder. Raises UserError and ListenFailed.

    `owns_port`: whether the pages of the node's port are the group's. `is_proxied`: see NodeMonitor.
    """
    async with AsyncExitStack() as held:
        board.node.observe(board)
        if owns_port or options.metrics_listen:
            from p2pfl.peer_protocol.status.pages import serving  # noqa: PLC0415 - loads aiohttp and prometheus_client

            await held.enter_async_context(serving(board, options, owns_port=owns_port, is_proxied=is_proxied))
        board.script.on_charge = partial(_save, board)
        tasks = [asyncio.create_task(_follow(board)), asyncio.create_task(_keep_saved(board))]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            board.end()
            _save(board)
            await asyncio.wait(tasks)


async def _follow(board: GroupBoard) -> None:
    with suppress(LinkClosed):  # the node has stopped, which the member's calls report
        while True:
            board.follow()
            await board.node.change()


async def _keep_saved(board: GroupBoard) -> None:
    async def save() -> None:
        _save(board)

    if board.folder is not None:
        await keep_saving(board.node, save)


def _save(board: GroupBoard) -> None:
    """A few kilobytes without a sync need no thread. On a full disk the older file stays, and readers see its age."""
    if board.folder is None:
        return
    status = replace(board.status(), pooled=[])  # readers make the curves from the history
    with suppress(JournalError):
        Folder(board.folder).store(GROUP_STATUS, msgspec.json.encode(status), durable=False)
