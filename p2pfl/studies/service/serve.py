"""Runs a site's service as a process: its node, its control socket and its output."""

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

from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.node_process.newcomer_port import open_port
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.node_process.site_access import access_of
from p2pfl.errors import P2pflError, UserError, require
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.link.tcp.sockets import start_unix_server
from p2pfl.script.places.site_policy import site_policy
from p2pfl.studies.jobs.jobs import JobView
from p2pfl.studies.service.approval_page import approval_page
from p2pfl.studies.service.service import SiteService
from p2pfl.studies.sites.control import socket_address
from p2pfl.studies.sites.site_file import MemberRules
from p2pfl.studies.sites.site_notes import founder_notice, unused_rules

__all__ = ["ServingSite", "controlled"]

log = logging.getLogger("p2pfl.app")
_MAX_REQUEST = 1 << 24
_LISTENING = "listening"  # the folder that keeps the port


class ServingSite:
    """The HostProgram of `p2pfl serve`, in the working folder."""

    def __init__(self, options: ProcessOptions, ledgers: Path) -> None:
        self._options = options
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
        access.known_names = lambda: self.service.federation.invited
        from_mapping({"course": {"name": "glm", "formula": "y ~ x"}})  # loads now what the first job would wait for
        gc.freeze()  # or collections during jobs would search all that was loaded

    async def run(self) -> None:
        """Serve until the process is stopped."""
        service, display = self.service, self._display
        async with AsyncExitStack() as held:
            await held.enter_async_context(self._process.up())
            await self._listen()
            link = await held.enter_async_context(approval_page(service))
            await held.enter_async_context(controlled(service))
            service.federation.refresh(service.offers)
            for name, data in service.data.items():
                display.line(f"serving version {data.version} of {name} under the rules in site.toml")
                for note in data.notes:
                    display.line(note)
                if data.source.is_file() and not filecmp.cmp(data.source, data.file):
                    display.line(f"note: {data.source.name} has changed; jobs read its old copy until you publish it")
            for name, script in service.scripts.items():
                rules = "; ".join(script.offer().rules)
                display.line(f"offering the script {name} ({script.offered_digest[:12]}), with {rules}")
            for line in self._gaps():
                display.line(line)
            if service.federation.kept.founder == self.node.id:
                display.line("admit each site and analyst with `p2pfl invite --name NAME` in this folder")
            display.line(self._without_founder())
            is_logged = not (sys.stdout.isatty() and sys.stderr.isatty())  # others may read a log
            display.line(f"approve jobs in a browser: {'`p2pfl jobs page` prints the link' if is_logged else link}")
            display.row("serving", data=list(service.data))
            await service.run()

    async def _listen(self) -> None:
        """Open a port for the other members, so that they need no founder to reach this site. A relay does that too."""
        service, node = self.service, self.node
        is_wanted = service.site.outlive_founder and service.offers and self._options.peers
        if is_wanted and not (node.relay.doors or self._options.dial_only):
            folder = service.store.folder / _LISTENING
            folder.mkdir(exist_ok=True)
            await open_port(node, self._options, Journal(Folder(folder), _LISTENING), self._display.line)

    def _gaps(self) -> list[str]:
        """The lines of site_notes.py that apply to this site."""
        service = self.service
        site = service.site
        of_file = site_policy(Path.cwd()) if site.data else None
        lines = [] if of_file is None else list(unused_rules(of_file, site.data))
        if service.federation.kept.founder == self.node.id and not site.managers:  # it invites all others itself
            return lines
        tables: dict[str, MemberRules] = {f"[data.{name}]": rules for name, rules in site.data.items()}
        tables |= {script.title: script.rules for script in service.scripts.values()}
        policies = [each.policy for each in site.data.values()] + [each.policy for each in service.scripts.values()]
        notice = founder_notice(tables, demands_masks=any(each.sum_rules for each in policies), own=self.node.id)
        return [*lines, notice] if notice else lines

    def _without_founder(self) -> str:
        """A line that says what this member does if the founder is gone, and how to change that."""
        site, node = self.service.site, self.node
        if self.service.federation.kept.founder == node.id:
            if site.managers or site.outlive_founder or len(self.service.federation.voters) > 1:
                voters = "managers" if self.service.federation.kept.managers or site.managers else "sites with data"
                return f'a majority of the {voters} can replace this founder, with founder = "NAME" in their site.toml'
            return "note: nobody can replace this founder; to allow that, set outlive_founder = true in site.toml"
        if node.relay.doors:
            return "the relay keeps this member linked if the founder is gone"
        if node.given_addresses:
            reached = f"other members reach this one at {', '.join(node.given_addresses)}, also if the founder is gone"
            return f"{reached}; --listen chooses the port, and --dial-only opens none"
        has_not_chosen = bool(self.service.offers) and not (site.outlive_founder or self._options.dial_only)
        cure = "; set outlive_founder = true in site.toml to open one" * has_not_chosen
        return f"this member opens no port, so it needs the founder or another member that listens{cure}"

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
        server = await start_unix_server(lambda *ends: accept(answer(*ends)), address, limit=_MAX_REQUEST)
        with closing(server):
            yield
