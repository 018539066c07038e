"""Runs a site's service as a process: its node, its control socket and its output."""

from __future__ import annotations

import asyncio
import filecmp
import gc
import logging
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.app.course.config import from_mapping
from p2pfl.app.host.service.process import NodeProcess
from p2pfl.app.host.service.process_options import ProcessOptions
from p2pfl.app.host.service.site_access import access_of
from p2pfl.errors import P2pflError, UserError, require
from p2pfl.studies.approval_page import approval_page
from p2pfl.studies.control import socket_address
from p2pfl.studies.jobs import JobView
from p2pfl.studies.service import SiteService

__all__ = ["ServingSite", "controlled"]

log = logging.getLogger("p2pfl.app")
_MAX_REQUEST = 1 << 24


class ServingSite:
    """The HostProgram of `p2pfl serve`, in the working folder."""

    def __init__(self, options: ProcessOptions, ledgers: Path) -> None:
        self._process = NodeProcess(options, bar=False)
        self.node, self._display = self._process.node, self._process.display
        access = access_of(self.node)
        assert access is not None, "every host has one"
        try:
            self.service = SiteService(self.node, Path.cwd(), ledgers, access.follow)
        except BaseException:
            self._process.close()
            raise
        self.service.report = self._report
        from_mapping({"course": {"name": "glm", "formula": "y ~ x"}})  # loads now what the first job would wait for
        gc.freeze()  # or collections during jobs would search all that was loaded

    async def run(self) -> None:
        """Serve until the process is stopped."""
        service, display = self.service, self._display
        async with AsyncExitStack() as held:
            await held.enter_async_context(self._process.up())
            link = await held.enter_async_context(approval_page(service))
            await held.enter_async_context(controlled(service))
            service.federation.refresh(tuple(data.offer() for data in service.data.values()))
            for name, data in service.data.items():
                display.line(f"serving version {data.version} of {name} under the rules in site.toml")
                for note in data.notes:
                    display.line(note)
                if data.source.is_file() and not filecmp.cmp(data.source, data.file):
                    display.line(f"note: {data.source.name} has changed; jobs read its old copy until you publish it")
            if service.federation.kept.founder == self.node.id:
                display.line("admit each site and analyst with `p2pfl invite --name NAME` in this folder")
            is_logged = not (sys.stdout.isatty() and sys.stderr.isatty())  # others may read a log
            display.line(f"approve jobs in a browser: {'`p2pfl jobs page` prints the link' if is_logged else link}")
            display.row("serving", data=list(service.data))
            await service.run()

    def _report(self, view: JobView) -> None:
        state = f"waits for you: p2pfl jobs show {view.id[:8]}" if view.needs_approval else view.state
        reason = view.reason and f" ({view.reason})"
        if view.state == "waiting" and not view.needs_approval:
            state = view.standing
        subject = view.data if view.study else f"{view.method} on {view.data}"
        self._display.line(f"{view.title} of {view.submitter}, {subject}: {state}{reason}")
        self._display.row("job", id=view.id, state=view.state, needs_approval=view.needs_approval)


@asynccontextmanager
async def controlled(service: SiteService) -> AsyncIterator[None]:
    """Answer SiteClient during the block. The socket lies in a folder that only this user can enter."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            try:
                name, arguments = msgspec.json.decode(await reader.readline(), type=tuple[str, list[Any]])
                require(name in service.calls, f"the service is too old for {name}; restart `p2pfl serve`")
                reply = "ok", await service.calls[name](*arguments)
            except Exception as error:
                if not isinstance(error, P2pflError):
                    log.exception("a call to the service has failed")
                reply = "mistake" if isinstance(error, UserError) else "failure", str(error)
            writer.write(msgspec.json.encode(reply) + b"\n")
            await writer.drain()

    with socket_address(service.store.folder) as address:
        accept = service.node.spawn
        server = await asyncio.start_unix_server(lambda *ends: accept(answer(*ends)), address, limit=_MAX_REQUEST)
        with closing(server):
            yield
