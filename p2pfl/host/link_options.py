"""Options for identity, trust and network that all connecting commands share, and the transport made from them."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.crypto.identity import Identity
from p2pfl.crypto.keyfile import try_to_lock
from p2pfl.errors import IdentityError
from p2pfl.host.folder_identities import KeyOwner, key_files
from p2pfl.link.address import parse_address
from p2pfl.link.base import LinkLimits
from p2pfl.link.trust import HubTrust, parse_trust
from p2pfl.link.web.tls import TlsSettings
from p2pfl.node.access.guard import SHOWN
from p2pfl.node.access.invitation import admission_of, network_secret

if TYPE_CHECKING:
    from p2pfl.link.web.websocket import WebSocketTransport

__all__ = ["IdentityOptions", "TransportType", "make_transport", "own_identity"]

TransportType = Callable[..., "WebSocketTransport"] | None


@dataclass(frozen=True, slots=True)
class IdentityOptions:
    """Choose the identity of this node, the peers that it trusts, and its network."""

    identity: Path | None = None
    """Key file of this node, created if it does not exist. By default .p2pfl/identity.key. Further nodes of this
    folder get identity-2.key and so on, and find theirs again by --name, --seat, --data or --listen."""
    trust: tuple[str, ...] = ()
    """Trust policies: allow_list, tofu, network_key or open. If you give several, a peer must satisfy all. The default
    is allow_list or network_key if you give such a list or key, else open, which is limited to this host. tofu only
    checks nodes that this node dials. To listen beyond this host, it also needs --network-key, --allow or
    --allow-file."""
    allow: tuple[str, ...] = ()
    """Peer ids to trust (allow_list)."""
    allow_file: Path | None = None
    """A file with one trusted peer id per line (allow_list). It is read again when it changes, and links to removed
    peers are closed. On the hub, that removes them for all nodes."""
    known_peers: Path = Path(".p2pfl/known_peers.json")
    """File with the pinned peers (tofu). The folder `successors` beside it records renewed keys."""
    network_key: Path | None = None
    """File with the network's secret key, made by `p2pfl key FILE`, or with an invitation. Then only the node that
    invites may answer at its address."""
    network: str = "p2pfl"
    """Name of the network. Nodes of different networks do not connect."""
    insecure_open: bool = False
    """Allow the trust policy open beyond this host. Anybody who can reach this node may then join."""
    tls_cert: Path | None = None
    """Certificate file, for TLS in addition to the encryption of p2pfl."""
    tls_key: Path | None = None
    """Private key file of the certificate."""
    tls_ca: Path | None = None
    """File with the certificate authorities that must have signed the certificates of other nodes."""
    pad: bool = False
    """Pad everything that is sent to a multiple of 4 KiB, so that its length reveals less to an observer of the
    network."""

    @property
    def policies(self) -> tuple[str, ...]:
        """The names of the trust policies, including those implied by other options."""
        listed = ("allow_list",) if self.allow or self.allow_file else ()
        if self.trust:  # an allow list applies even if --trust does not name it
            return tuple(dict.fromkeys((*self.trust, *listed)))
        return (*listed, *(("network_key",) if self.network_key else ())) or ("open",)

    @property
    def is_invited(self) -> bool:
        """Whether the network key comes from an invitation."""
        return network_secret(self.network_key)[1] is not None

    @property
    def tls(self) -> TlsSettings | None:
        """The TLS settings; None if no TLS file is given."""
        if not (self.tls_cert or self.tls_ca):
            return None
        return TlsSettings(self.tls_cert, self.tls_key, self.tls_ca)

    def for_others(self, peer_id: str) -> str:
        """The options that others need, beside an address, to connect to this node (`peer_id`) and to each other."""
        said = [f"--network {shlex.quote(self.network)}"] if self.network != "p2pfl" else []
        said += [f"--network-key {shlex.quote(self.network_key.name)}"] if self.network_key else []
        said += ["--insecure-open"] if "open" in self.policies and self.insecure_open else []
        said += ["--tls-ca CERTIFICATE"] if self.tls_cert else []
        if "allow_list" in self.policies:
            said.append(" ".join(("--allow", peer_id, *self.allow)))
            said += [f"--allow-file {shlex.quote(self.allow_file.name)}"] if self.allow_file else []
        return "".join(f" {each}" for each in said)


def own_identity(path: Path | None, owner: KeyOwner | None = None) -> tuple[Identity, ExitStack]:
    """Load or create an identity, and lock its file until the returned ExitStack is closed.

    The lock prevents two nodes with one identity, which would end each other's links. Without a path, this takes the
    first file in .p2pfl that no other process has locked, or the one that suits `owner`. Raises IdentityError.
    """
    held = ExitStack()
    for file in [path] if path else owner.candidates() if owner else key_files():
        identity = Identity.load_or_create(file)
        if try_to_lock(file, held):
            break
    else:
        raise IdentityError(f"--identity: {path} is in use by a running node; give this node another file")
    if owner is not None and path is None:
        owner.keep(file)
    return identity, held


def make_transport(
    options: IdentityOptions,
    owner: KeyOwner | None = None,
    caps: dict[str, object] | None = None,
    transport_type: TransportType = None,
) -> tuple[WebSocketTransport, ExitStack]:
    """Make the transport of this host, and an ExitStack to close at the end. Raises UserError for invalid options."""
    from p2pfl.link.web.websocket import WebSocketTransport  # noqa: PLC0415 - loads aiohttp

    key, invitation = network_secret(options.network_key)
    personal = None if invitation is None else invitation.personal
    trust = parse_trust(
        options.policies,
        allow=options.allow,
        allow_file=options.allow_file,
        known_peers=options.known_peers,
        insecure_open=options.insecure_open,
    )
    if invitation is not None:
        successors = options.known_peers.with_name("successors")
        if personal is None or personal.leads_to_inviter:
            trust &= HubTrust(parse_address(invitation.address).place, invitation.hub, successors=successors)
    if options.tls is not None:
        options.tls.client_context()  # loads all TLS files, to report wrong ones first
    identity, held = own_identity(options.identity, owner)  # last, so that invalid options leave no lock behind
    if key is not None:
        caps = {**(caps or {}), SHOWN: admission_of(identity, key, personal).text}
    transport = (transport_type or WebSocketTransport)(
        identity,
        trust=trust,
        network_key=key,
        network_name=options.network,
        tls=options.tls,
        caps=caps,
        limits=LinkLimits(padding=4096 if options.pad else 0),
    )
    return transport, held
