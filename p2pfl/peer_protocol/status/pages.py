"""Serves /healthz, /metrics and /live for a group's member."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from p2pfl.host.monitoring.monitor import NodeMonitor
from p2pfl.host.token_file import MonitorOptions
from p2pfl.link.web.websocket import WebSocketTransport
from p2pfl.peer_protocol.status.board import GroupBoard

__all__ = ["serving"]


class _MemberMonitor(NodeMonitor):
    """A member is healthy while it waits for the others, so that services can start one after the other."""

    def __init__(self, board: GroupBoard, options: MonitorOptions, *, is_proxied: bool) -> None:
        super().__init__(board.node, options, board, board.record.progress, proxied=is_proxied)
        self._board = board

    def _more_health(self) -> dict[str, object]:
        status = self._board.status()
        group = status.group
        assert group is not None, "it is the status of a group"
        return {
            "run": status.run,
            "state": status.state,
            "member": group.is_member,
            "leader": group.leader,
            "waits_for": group.waits_for,
        }


@asynccontextmanager
async def serving(
    board: GroupBoard, options: MonitorOptions, *, owns_port: bool, is_proxied: bool
) -> AsyncIterator[None]:
    """Serve the pages during the block; see `watched`."""
    transport = board.node.transport
    async with _MemberMonitor(board, options, is_proxied=is_proxied) as monitor, monitor.up():
        monitor.note_address()
        if not (owns_port and isinstance(transport, WebSocketTransport)):
            yield
            return
        before = transport.pages
        transport.pages = monitor.pages
        try:
            yield
        finally:
            transport.pages = before
