"""Options for identity, trust and network that all connecting commands share, and the transport made from them."""

import itertools
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from p2pfl.crypto.identity import Identity, written_id
from p2pfl.crypto.keyfile import try_to_lock
from p2pfl.errors import IdentityError
from p2pfl.link.trust import parse_trust
from p2pfl.link.web.tls import TlsSettings
from p2pfl.node.credentials.invitation import network_secret
from p2pfl.node.credentials.security import LinkSecurity, TransportType, inviter_trust

if TYPE_CHECKING:
    from p2pfl.link.web.websocket import WebSocketTransport

__all__ = ["IdentityOptions", "KeyChooser", "TransportType", "key_files", "make_transport", "own_identity"]

_PADDING = 4096  # bytes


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

    def security(self) -> LinkSecurity:
        """Read the files that these options name. Raises UserError."""
        key, invitation = network_secret(self.network_key)
        trust = parse_trust(
            self.policies,
            allow=self.allow,
            allow_file=self.allow_file,
            known_peers=self.known_peers,
            insecure_open=self.insecure_open,
        )
        if invitation is not None and (invitation.personal is None or invitation.personal.leads_to_inviter):
            trust &= inviter_trust(invitation, self.known_peers.with_name("successors"))
        return LinkSecurity(trust, key, invitation, self.network, self.tls, _PADDING if self.pad else 0)

    def for_others(self, peer_id: str) -> str:
        """The options that others need, beside an address, to connect to this node (`peer_id`) and to each other."""
        said = [f"--network {shlex.quote(self.network)}"] if self.network != "p2pfl" else []
        said += [f"--network-key {shlex.quote(self.network_key.name)}"] if self.network_key else []
        said += ["--insecure-open"] if "open" in self.policies and self.insecure_open else []
        said += ["--tls-ca CERTIFICATE"] if self.tls_cert else []
        if "allow_list" in self.policies:
            said.append(" ".join(("--allow", peer_id, *map(written_id, self.allow))))
            said += [f"--allow-file {shlex.quote(self.allow_file.name)}"] if self.allow_file else []
        return "".join(f" {each}" for each in said)


class KeyChooser(Protocol):
    """Chooses among the identities of a folder that several nodes share."""

    def candidates(self) -> Iterator[Path]:
        """Key files for this node, the best first."""

    def keep(self, file: Path) -> None:
        """Note that this node has this key."""


def key_files() -> Iterator[Path]:
    """The names of this folder's identities, without end."""
    return (Path(".p2pfl", f"identity-{n}.key" if n > 1 else "identity.key") for n in itertools.count(1))


def own_identity(path: Path | None, owner: KeyChooser | None = None) -> tuple[Identity, ExitStack]:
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
    owner: KeyChooser | None = None,
    caps: dict[str, object] | None = None,
    transport_type: TransportType = None,
) -> tuple[WebSocketTransport, ExitStack]:
    """Make the transport of a command that is no host, and an ExitStack to close at the end. Raises UserError."""
    security = options.security()
    identity, held = own_identity(options.identity, owner)  # last, so that invalid options leave no lock behind
    return security.transport(identity, caps, transport_type), held
