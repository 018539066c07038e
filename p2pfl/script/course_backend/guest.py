"""Runs the node of a course on a node of the user's own.

A course uses its node up: it takes the seat, the tap and `run`, and the others see its end as that of its links. So it
gets a guest, which has only the identity, the trust and the ports of the user's node.
"""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from p2pfl.course.hosting.node_process.contact import remembered
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.status.monitor import Monitor
from p2pfl.errors import LinkClosed, require
from p2pfl.host.interruption import interrupted_by
from p2pfl.host.known_addresses import dial_remembered
from p2pfl.host.version_info import own_software
from p2pfl.node.diagnostics.probe import Probed
from p2pfl.node.guests import new_guest
from p2pfl.node.node import Node
from p2pfl.node.ports import Ports
from p2pfl.node.run_links import COURSE, COURSE_CAPS
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.peer_protocol.member.quiet_log import QuietLog
from p2pfl.script.course_backend.run.record import RunHome, digest_of
from p2pfl.terminal.console import LoggedDisplay

__all__ = ["GuestProcess"]


class GuestProcess(NodeProcess):
    """Has no port and no key file of its own."""

    def __init__(self, owner: Node, options: NodeOptions, *, is_dialled: bool) -> None:
        """`is_dialled`: whether other nodes of the course dial this one. Raises ConfigError and JournalError."""
        self._owner = owner
        self._options = options
        self._is_dialled = is_dialled
        self._tag = COURSE if is_dialled else digest_of(options.runs.name)
        self._check_owner()
        self._check_pages()
        self.node = new_guest(owner)
        if not is_dialled:
            self.node.ports = Ports(())
        self.node.runs.confine_to_course(COURSE_CAPS)
        self.node.dispatch.expecting = True  # its roles follow once it knows its place in a run
        self.node.dispatch.private = (Exception,)
        self.node.observe(QuietLog(self.node, options.peers, lambda: self.node.seat is not None))
        self.display = LoggedDisplay()
        self.probed = Probed(self.node, own_software())
        self._monitor = Monitor(self.node, options.monitor, options.runs)
        self.board = self._monitor.board

    def _check_owner(self) -> None:
        owner = self._owner
        is_free = not owner.runs.is_confined and (owner.seat is None or bool(owner.runs))
        require(is_free, "node is part of a course or of a group; pass a node that you have made yourself")
        home = RunHome(self._options.runs)
        require(
            home.facts.holder in ("", owner.id),
            f"folder: {home.path} has the run of a node with another id; keep the id with Node(folder=...), or begin a "
            "new run, with another run= at all sites",
        )

    def _check_pages(self) -> None:
        """The pages at the user's port are those of the application, so the course's need a port of their own."""
        monitor = self._options.monitor
        require(
            not monitor.metrics_open,
            "metrics_open is given, but a node of your own has no pages at its port; use metrics_listen instead",
        )
        require(
            monitor.live_token is None or bool(monitor.metrics_listen),
            "live_token is given, but a node of your own has no pages at its port; add metrics_listen",
        )

    def close(self) -> None:
        """It has locked nothing."""

    @asynccontextmanager
    async def up(self) -> AsyncIterator[Node]:
        owner = self._owner
        node = self.node
        async with AsyncExitStack() as held:
            self._check_tag()
            held.enter_context(owner.runs.entered(self._tag, node))
            if self._options.monitor.metrics_listen:  # Its timer is only for the pages, and slows virtual time down.
                await held.enter_async_context(self._monitor)
            await held.enter_async_context(node)
            await held.enter_async_context(self._monitor.up())
            self._monitor.note_address()
            await held.enter_async_context(interrupted_by(self._stopped))
            for address in self._options.peers:
                node.dialler.want_address(address)
            dial_remembered(node, remembered(self._options.runs, node.id, self._options.run, self._options.peers))
            if self._is_dialled:
                held.enter_context(owner.runs.diverting_course(COURSE_CAPS))
                await self._dismiss_early_callers()
            yield node

    def _check_tag(self) -> None:
        if self._is_dialled:
            sentence = "node is a server or a site of gossip already, and its port serves only one; use another node"
        else:
            sentence = "node is in another group with this name; give each of its groups a name of its own in run="
        require(self._tag not in self._owner.runs, sentence)

    async def _stopped(self) -> LinkClosed:
        """Wait until the user's node stops, which stops its guests too."""
        with suppress(LinkClosed):
            await wait_while(self.node, lambda: True, None)
        return LinkClosed("this node has stopped")

    async def _dismiss_early_callers(self) -> None:
        """Hosts that have come early are linked with the user's node. They dial again, and then reach the guest."""
        owner = self._owner
        links = {peer: peer.connection().link for peer in owner.peers}
        await owner.dismiss(peer for peer, link in links.items() if not link.initiator and owner.runs.is_diverted(link))
