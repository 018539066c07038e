"""Turns the arguments of a `Group` into the course, the folder and the node of a site or of a server."""

from contextlib import AsyncExitStack, ExitStack
from dataclasses import fields, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from p2pfl.course.building.script_tables import chosen_tables, graph_config, with_sites
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.runs.script_folders import MEMBER_KEY, course_home
from p2pfl.course.shape import CourseShape
from p2pfl.crypto.identity import is_peer_id, written_id
from p2pfl.crypto.keyfile import try_to_lock
from p2pfl.errors import ConfigError, require
from p2pfl.host.access_files import ACCESS
from p2pfl.host.launched import Launched
from p2pfl.host.monitoring.status_file import is_of_group
from p2pfl.journal.owned import create_owned
from p2pfl.node.credentials.invitation import network_secret
from p2pfl.peer_protocol.member.options import GroupOptions, users_node
from p2pfl.peer_protocol.member.own_node import GroupNetwork
from p2pfl.peer_protocol.member.site_rules import given_policy
from p2pfl.privacy.policy import Policy
from p2pfl.remedy import Remedy
from p2pfl.script.course_backend.guest import GuestProcess
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.record import upgrade_runs
from p2pfl.script.course_backend.seat import at_home, make_home

__all__ = ["CoursePlace", "launched_links"]

_LOCK = ".lock"  # It lies beside the folders of the runs, whose names never begin with a dot.


class CoursePlace:
    """The place of one node of a course on this host. A simulation replaces its tables, its links and its process."""

    def __init__(self, options: GroupOptions, *, trains: bool = True) -> None:
        """`trains`: False for a server. Raises UserError."""
        self.options = options
        self.course = ScriptCourse(self._tables(), masked=options.masked, wording=options.wording)
        self.policy = given_policy(options.policy)
        self.folder = Path(options.folder or "").expanduser()
        self._trains = trains

    def _tables(self) -> dict[str, Any]:
        """The tables of the course, with the number of sites that the launcher, `sites` or a list of hosts implies."""
        options = self.options
        tables = chosen_tables(options.course, options.course_settings)
        launched = Launched.here()
        if launched is not None:
            return with_sites(tables, launched.size)
        if options.sites:
            return with_sites(tables, options.sites, is_default=not options.is_course_own)
        listed = len(options.peers) if len(options.peers) > 1 else None  # A single address is only a place to meet.
        written = CourseShape(tables)
        if options.is_course_own and not (written.topology_n or written.topology_file):
            shape = graph_config(tables).shape
            if shape.flow == "server" and not shape.settings.server_trains:
                raise ConfigError("sites is missing; give the number of sites, and only the server's address in peers")
            require(listed is not None, "sites is missing; give the number of sites, or all their addresses in peers")
        return with_sites(tables, listed, is_default=True)

    # -- the folder --------------------------------------------------------------------------------------------------

    def take_folder(self, held: AsyncExitStack) -> None:
        """Keep the folder from other groups until `held` is closed. Raises ConfigError."""
        if self.options.folder is None:  # A course needs files. As among peers, a restart then is a new site.
            self.folder = Path(held.enter_context(TemporaryDirectory(prefix="p2pfl-", ignore_cleanup_errors=True)))
        folder = self.folder
        require(
            not is_of_group(folder), t"folder: {folder} has runs among peers; name another one with {Remedy('folder')}"
        )
        if not self.options.is_simulated:
            require(
                self._try_to_lock(held.enter_context(ExitStack())),
                f"folder: {folder} is in use by a running group; give each group a folder of its own",
            )
        upgrade_runs(folder)

    def _try_to_lock(self, held: ExitStack) -> bool:
        """The lock of the identity would not do, since a node of the user's own has its key elsewhere."""
        home = course_home(self.folder, self.options.run)
        make_home(home)
        file = home.with_name(_LOCK)
        try:
            create_owned(file)
            return try_to_lock(file, held)
        except OSError as error:
            raise ConfigError(f"folder: {file} cannot be written ({error.strerror}); name another one") from error

    # -- the node ----------------------------------------------------------------------------------------------------

    def node_options(self) -> NodeOptions:
        """The options of a host with this site's policy, in the folder of this run. Raises ConfigError."""
        rules = {each.name: getattr(self.policy, each.name) for each in fields(Policy)}
        rules["min_rows"] = self.policy.min_rows or 1  # A weight need not be a number of rows.
        rules["unmasked"] = self.policy.unmasked or not self.options.masked
        options = NodeOptions(
            identity=self.folder / MEMBER_KEY,
            name=self.options.name,
            gone=tuple(self.options.gone),
            patience_seconds=0,  # A host exits after some time without any link, but a script waits.
            **rules,
            **self._links(),
        )
        if self.options.is_course_own:
            options = replace(options, known_peers=self.folder / options.known_peers.name)
        return at_home(options, course_home(self.folder, self.options.run))

    def process(self, options: NodeOptions) -> NodeProcess:
        """Raises UserError."""
        if self.options.node is None:
            # The commands that manage a host look in the working folder. A program's own course has none of them.
            access = self.folder / ACCESS.name if self.options.is_course_own else ACCESS
            return NodeProcess(options, is_embedded=True, access=access)
        is_site_of_star = self._trains and self.course.coordinators == [0]  # An edge server dials its sites.
        return GuestProcess(users_node(self.options), options, is_dialled=not is_site_of_star)

    def _links(self) -> dict[str, Any]:
        """The options for this node's seat and links."""
        given = self.options
        launched = Launched.here()
        if launched is not None:
            require(given.node is None, "p2pfl launch cannot move a node of your own; let the Group make its node")
            return launched_links(launched, self.course.sites[launched.rank], self.course)
        common = {"monitor": given.monitor, "seat": given.seat}
        if given.node is not None:
            require(bool(given.peers) or not self._trains, "peers is empty; give the server's address, or all hosts")
            return {**common, "peers": given.peers, "dial_only": True}  # It opens no port of its own.
        if self._trains and self.course.coordinators and not (given.peers or given.relays):
            _, invitation = network_secret(given.securing.get("network_key"))
            require(bool(invitation), t"{Remedy('peers')} is missing; give the server's address")
        addresses = given.peers
        if not addresses and not given.relays:  # The first host of gossip needs no peers, so it stands for the list.
            addresses = given.listen
        securing = {"network_key": None, **given.securing}
        network = GroupNetwork.of(addresses, given.listen, relays=given.relays, advertise=given.advertise, **securing)
        return {
            **common,
            **_securing_options(securing),
            "peers": given.peers if addresses else network.hosts,
            "listen": network.listen,
            "advertise": given.advertise,
            "relay": given.relays,
            "dial_only": given.dial_only,
        }


def _securing_options(securing: dict[str, Any]) -> dict[str, Any]:
    """A host's options for the keys, certificates and allow list that a `Group` was given."""
    options: dict[str, Any] = {}
    for name, value in securing.items():
        if name != "allow":
            options[name] = Path(value).expanduser() if value else value
    allow = securing.get("allow", ())
    if isinstance(allow, str) and is_peer_id(written_id(allow)):
        options["allow"] = (allow,)
    elif isinstance(allow, str | Path):
        options["allow_file"] = Path(allow)
    else:
        options["allow"] = tuple(allow)
    return options


def launched_links(launched: Launched, seat: int, course: ScriptCourse) -> dict[str, Any]:
    """The options for the seat and links of a node that `p2pfl launch` has started."""
    peers: tuple[str, ...] = (launched.hub,)
    listen: tuple[str, ...] = ("127.0.0.1:0",)
    if seat == 0:
        peers = ()
        listen = (launched.hub,)
    elif course.has_server and seat in course.sites:  # Nobody dials a site that has a server.
        listen = ()
    return {"seat": seat, "peers": peers, "listen": listen, "network_key": Path(launched.network_key)}
