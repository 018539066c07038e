"""The means by which a node secures its links: whom it trusts, the key of its network, TLS, and its own identity."""

import re
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.crypto.identity import Identity, NetworkKey, is_peer_id, written_id
from p2pfl.crypto.keyfile import try_to_lock
from p2pfl.errors import ConfigError, IdentityError, require
from p2pfl.link.address import parse_address
from p2pfl.link.base import LinkLimits
from p2pfl.link.trust import AllowList, HubTrust, NetworkKeyTrust, Open, TrustPolicy
from p2pfl.link.web.tls import TlsSettings
from p2pfl.node.credentials.invitation import SHOWN, Invitation, admission_of, is_invitation, network_secret
from p2pfl.text import shell_word

if TYPE_CHECKING:
    from p2pfl.link.web.websocket import WebSocketTransport

__all__ = ["FolderIdentity", "LinkSecurity", "TransportType", "inviter_trust"]

TransportType = Callable[..., "WebSocketTransport"] | None

_BARE_KEY = re.compile(r"[0-9a-fA-F]{64}|[A-Za-z0-9+/]{43}=")
_SHORTEST_INVITATION = 100  # characters; a path such as p2pfl1.key begins like one


@dataclass(frozen=True, slots=True)
class LinkSecurity:
    """All that a transport needs beside an identity. Commands make it from their options, programs by `of`."""

    trust: TrustPolicy
    key: NetworkKey | None = None
    invitation: Invitation | None = None
    """That from which the key comes, if any."""
    network: str = "p2pfl"
    tls: TlsSettings | None = None
    padding: int = 0

    def __post_init__(self) -> None:
        if self.tls is not None:
            self.tls.client_context()  # loads all TLS files, to report wrong ones first

    @classmethod
    def of(
        cls,
        *,
        network_key: str | Path | None = None,
        folder: str | Path | None = None,
        allow: str | Path | Iterable[str] | None = None,
        tls_cert: str | Path | None = None,
        tls_key: str | Path | None = None,
        tls_ca: str | Path | None = None,
    ) -> LinkSecurity:
        """Read the files that the arguments of `Node` and `Group` name, and write none. Raises UserError."""
        key, invitation = _secret(network_key)
        successors = None if folder is None else Path(folder).expanduser() / "successors"
        policies: list[TrustPolicy] = []
        if key is not None:
            policies.append(NetworkKeyTrust())
        if allow is not None:
            policies.append(_allow_list(allow, successors))
        trust = policies[0] if policies else Open()
        for policy in policies[1:]:
            trust &= policy
        tls = _tls(tls_cert, tls_key, tls_ca)
        if invitation is None:
            return cls(trust, key, tls=tls)
        require(
            invitation.personal is None,
            "network_key is a personal invitation, which only a course can check; ask for `group.invitation()`",
        )
        return cls(trust & inviter_trust(invitation, successors), key, invitation, invitation.network, tls)

    @property
    def has_certificate(self) -> bool:
        """Whether the node can listen with TLS itself."""
        return self.tls is not None and self.tls.cert is not None

    def transport(
        self, identity: Identity, caps: dict[str, object] | None = None, transport_type: TransportType = None
    ) -> WebSocketTransport:
        """`caps`: what its handshakes tell about the node."""
        from p2pfl.link.web.websocket import WebSocketTransport  # noqa: PLC0415 - loads aiohttp

        caps = dict(caps or {})
        if self.key is not None:
            personal = None if self.invitation is None else self.invitation.personal
            caps[SHOWN] = admission_of(identity, self.key, personal).text
        return (transport_type or WebSocketTransport)(
            identity,
            trust=self.trust,
            network_key=self.key,
            network_name=self.network,
            tls=self.tls,
            caps=caps,
            limits=LinkLimits(padding=self.padding),
        )


class FolderIdentity:
    """The identity of a program's node: that in its folder, which is made at the first start, or else a new one."""

    def __init__(self, folder: str | Path | None) -> None:
        """Raises IdentityError."""
        self._file = None if folder is None else Path(folder).expanduser() / "identity.key"
        self.identity = Identity.generate() if self._file is None else Identity.load_or_create(self._file)

    def lock(self, held: ExitStack) -> None:
        """Keep it from other nodes until `held` is closed, as they would end each other's links. Raises ConfigError."""
        if self._file is not None and not try_to_lock(self._file, held):
            raise ConfigError(f"folder: {self._file} is in use by a running node; name another folder")


def inviter_trust(invitation: Invitation, successors: Path | None) -> TrustPolicy:
    """The policy that lets only the inviter answer at an invitation's address."""
    return HubTrust(parse_address(invitation.address).place, invitation.hub, successors=successors)


def _secret(given: str | Path | None) -> tuple[NetworkKey | None, Invitation | None]:
    """A text may be a secret, so an error must not repeat it as a path."""
    if given is None:
        return None, None
    if isinstance(given, str) and len(given) >= _SHORTEST_INVITATION and is_invitation(given) and "/" not in given:
        invitation = Invitation.parse(given)
        return invitation.key, invitation
    if not isinstance(given, str | Path) or _BARE_KEY.fullmatch(str(given).strip()):
        raise ConfigError("network_key is neither a path nor an invitation; pass the path of the file with the key")
    path = Path(given).expanduser()
    try:
        return network_secret(path)
    except IdentityError as error:
        if not isinstance(error.__cause__, FileNotFoundError):
            raise
        raise IdentityError(
            f"network_key: {path} does not exist; make it once with `p2pfl key {shell_word(path)}`, and copy it to "
            "each host"
        ) from None


def _allow_list(allow: str | Path | Iterable[str], successors: Path | None) -> AllowList:
    if isinstance(allow, str) and is_peer_id(written_id(allow)):
        return AllowList([allow], successors=successors)
    if isinstance(allow, str | Path):
        return AllowList(file=Path(allow).expanduser(), successors=successors)
    ids = list(allow) if isinstance(allow, Iterable) else [allow]
    if not ids or not all(isinstance(each, str) for each in ids):
        raise ConfigError(f"allow is {allow!r:.100}; give a list of peer ids, or the path of a file with one a line")
    return AllowList(ids, successors=successors)


def _tls(cert: str | Path | None, key: str | Path | None, ca: str | Path | None) -> TlsSettings | None:
    require(key is None or cert is not None, "tls_key has no certificate; add tls_cert, or leave it out")
    if cert is None and ca is None:
        return None
    return TlsSettings(*(None if each is None else Path(each).expanduser() for each in (cert, key, ca)))
