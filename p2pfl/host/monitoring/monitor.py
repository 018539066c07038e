"""The HTTP pages /healthz, /metrics and /live of a node, for operators."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from http import HTTPStatus
from typing import Self

import orjson

from p2pfl.errors import ConfigError
from p2pfl.host.monitoring.health import HealthWatch
from p2pfl.host.monitoring.progress import CourseProgress
from p2pfl.host.monitoring.prometheus import CONTENT_TYPE, NodeMetrics, StatusSource
from p2pfl.host.monitoring.routes import live_routes
from p2pfl.host.token_file import MonitorOptions, own_token
from p2pfl.journal.sent import SentItem
from p2pfl.link.address import Address, parse_address
from p2pfl.link.web.pages import Page, PagePort, Pages, is_loopback
from p2pfl.node.diagnostics.loop_lag import LoopLag
from p2pfl.node.events import Note
from p2pfl.node.node import Node

__all__ = ["STUCK_SECONDS", "NodeMonitor", "live_page_line"]

STUCK_SECONDS = 5.0  # peers close a link that is silent for so long
_LATELY_SECONDS = 15.0  # for so long after such a delay, the node is reported as stuck


class NodeMonitor:
    """Watches a node and makes its pages: `async with monitor, node, monitor.up(): ...`.

    Give `pages` to the node's transport to serve them on the node's own port.
    """

    def __init__(
        self,
        node: Node,
        options: MonitorOptions,
        board: StatusSource,
        progress: CourseProgress,
        *,
        proxied: bool = False,
        runs: Callable[[list[str]], object] | None = None,
        sent: Callable[[str, int], list[SentItem]] | None = None,
    ) -> None:
        """Starts to observe `node`. Raises UserError for an invalid address or token.

        `proxied`: whether a proxy on this host may forward requests to the node's port. `runs`, `sent`: see
        `live_routes`.
        """
        self.progress = progress
        self._lag = LoopLag()
        self._ended = asyncio.Event()
        token = own_token(options.live_token)
        self._routes = partial(live_routes, board.status, runs, sent, token, local=not token, ended=self._ended)
        self.metrics = NodeMetrics(node, self._lag, progress, board)
        makers = {"/healthz": self._health, "/metrics": lambda: Page(self.metrics.exposition(), CONTENT_TYPE)}
        self.open_here = not (token or proxied or options.metrics_off)
        """Whether the node's user gets the live page on the node's own port without a token."""
        routes = self._routes(local=self.open_here)
        self.pages = Pages({} if options.metrics_off else makers, public=options.metrics_open, routes=routes)
        """The pages for the node's own port."""
        self.port: PagePort | None = None  # the separate port of the pages, while it is open
        self._listen = _parsed(options.metrics_listen)
        self._has_token = bool(token)
        self._makers = makers
        self._node = node
        self._status, self._reason = "starting", ""
        self._work = HealthWatch()
        node.observe(self._work)
        self._kept = ExitStack()

    async def __aenter__(self) -> Self:
        """Raises ListenFailed."""
        if self._listen is not None:
            pages = Pages(self._makers, public=not is_loopback(self._listen.host), routes=self._routes())
            self.port = await PagePort.open(self._listen, pages)
        self._kept.enter_context(self._lag)
        return self

    async def __aexit__(self, *ending: object) -> None:
        self._kept.close()
        self.metrics.has_left = True
        self._work.has_left = True
        if self.port is not None:
            self.port.close()

    @asynccontextmanager
    async def up(self) -> AsyncIterator[None]:
        """Report the node as healthy during the block, and afterwards as stopping, or as failed with the error."""
        self._status = "ok"
        try:
            yield
        except Exception as error:
            self._status, self._reason = "failed", str(error)
            raise
        finally:
            self._ended.set()
            if self._status == "ok":
                self._status = "stopping"

    @property
    def where(self) -> str:
        """The URL of the separate port of the pages; empty if there is none."""
        return "" if self.port is None else self.port.address

    def note_address(self) -> None:
        """Name the live page on the separate port, if there is one. A script shows notes, and no other output."""
        if self.where:
            port = parse_address(self.where.removeprefix("http://"))
            self._node.emit(Note(live_page_line(port.host, port, has_token=self._has_token)))

    def _more_health(self) -> dict[str, object]:
        """Further entries of /healthz, for a subclass."""
        return {}

    def _health(self) -> Page:
        node, lag, now = self._node, self._lag.longest(_LATELY_SECONDS), asyncio.get_running_loop().time()
        status = "stuck" if self._status == "ok" and lag > STUCK_SECONDS else self._status
        if status == "ok" and self._work.problem:
            status = "failing"
        said = {
            "status": status,
            "reason": self._reason or self._work.problem,
            "node": node.id,
            "name": node.name,
            "seat": node.seat,
            "round": self.progress.round,
            "peers": len(node.peers),
            "event_loop_lag_seconds": round(lag, 3),
            "waiting": [{"for": what, "seconds": round(now - since, 1)} for what, since in node.waits()],
            **self._more_health(),
        }
        well = HTTPStatus.OK if status == "ok" else HTTPStatus.SERVICE_UNAVAILABLE
        return Page(orjson.dumps(said) + b"\n", "application/json", well)

    def __repr__(self) -> str:
        return f"<Monitor of {self._node.name}: {self._status}{f', {self.port}' if self.port else ''}>"


def live_page_line(bound: str, port: Address, *, has_token: bool) -> str:
    """The line with the URL of the live page on a port that is `bound` to a host."""
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(bound, bound)
    query = "?token=TOKEN" if has_token else ""
    return f"live page http{'s' * port.tls}://{Address(host, port.port).label}/live{query}"


def _parsed(address: str) -> Address | None:
    if not address:
        return None
    if "/" in address:
        raise ConfigError(f"--metrics-listen is {address!r}; write HOST:PORT, or :PORT for this host only")
    return parse_address(address)
