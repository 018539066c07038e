"""Stores invitations and removals in .p2pfl/access, where a node and the commands `invite` and `remove` share them.

Each signed statement is a file that never changes, so several processes can add some without a lock.
"""

import hashlib
import logging
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from p2pfl.crypto.signing import verify_signed
from p2pfl.errors import ImpossibleValue
from p2pfl.node.access.access_list import AccessList, Entry
from p2pfl.node.access.guard import AccessNews
from p2pfl.node.credentials.statements import Removal
from p2pfl.system.atomic import whole_file

__all__ = ["ACCESS", "AccessFiles", "NodeCard"]

log = logging.getLogger("p2pfl.app")
ACCESS = Path(".p2pfl/access")


@dataclass(frozen=True, slots=True)
class NodeCard:
    """The facts that a node leaves in its folder, for its next start and for the commands."""

    id: str
    network: str
    shared: str
    """The key id of the network's shared invitation. Empty without a network key."""
    author: str = ""
    managers: tuple[str, ...] = ()
    identity: str = ""
    """The value of --identity, if it was given."""
    network_key: str = ""
    addresses: tuple[str, ...] = ()
    names: dict[str, str] = field(default_factory=dict)
    """The names that other nodes have given themselves, by id."""
    allowed: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The ids that the allow file with this path admitted last."""
    links: int | None = None
    """The number of its links; None once it has stopped."""
    digest: str = ""
    """Of the statements that it knows."""
    seats: dict[str, int] = field(default_factory=dict)
    """The seats in which it has last seen other nodes, by id."""
    unconfirmed: tuple[Removal, ...] = ()
    """See AccessGuard."""
    since: int = 0
    """The number of the author's run that it has entered last; one more if it has finished that run."""
    relays: tuple[str, ...] = ()
    adopted: tuple[str, ...] = ()
    """See AccessList."""

    def access_list(self) -> AccessList:
        """An empty list for this node's network, with its managers."""
        entries = AccessList(verify_signed, f"{self.network}/{self.shared}", self.shared)
        entries.adopted = frozenset(self.adopted)
        if self.author:
            entries.appoint(self.author, self.managers)
        return entries


class AccessFiles:
    """The stored statements of one network, and the cards of this folder's nodes."""

    def __init__(self, folder: Path, scope: str) -> None:
        self._cards = folder
        self._statements = folder / hashlib.blake2b(scope.encode(), digest_size=8).hexdigest()
        self._seen: set[str] = set()

    def read(self, *, again: bool = False) -> list[Entry]:
        """The statements that this object has neither read nor written, or all `again`. Their signers are unchecked."""
        found: list[Entry] = []
        for file in sorted(self._statements.glob("[!.]*.json")):
            if again or file.name not in self._seen:
                self._seen.add(file.name)
                try:
                    news = msgspec.json.decode(file.read_bytes(), type=AccessNews)
                except (OSError, msgspec.DecodeError, ImpossibleValue) as error:
                    log.warning("%s cannot be read (%s); delete it, and peers send it again", file, error)
                else:
                    found += [*news.removals, *news.admissions]
        return found

    def write(self, entries: Iterable[Entry]) -> None:
        """Store statements. Raises OSError."""
        for entry in entries:
            content = msgspec.json.encode(AccessNews.of([entry]))
            name = f"{hashlib.blake2b(content, digest_size=12).hexdigest()}.json"
            if name not in self._seen:
                _write(self._statements / name, content, durable=True)
                self._seen.add(name)

    def leave(self, card: NodeCard, *, durable: bool = True) -> None:
        """Store a node's card. Raises OSError."""
        _write(self._cards / f"{card.id}.json", msgspec.json.encode(card), durable=durable)

    @staticmethod
    def cards(folder: Path, peer_id: str = "[!.]*") -> list[NodeCard]:
        """The cards of a folder's nodes, or that of one id."""
        found = []
        for file in sorted(folder.glob(f"{peer_id}.json")):
            try:
                found.append(msgspec.json.decode(file.read_bytes(), type=NodeCard))
            except (OSError, msgspec.DecodeError) as error:
                log.warning("%s cannot be read (%s); the node writes it again when it runs", file, error)
        return found


def _write(file: Path, content: bytes, *, durable: bool) -> None:
    for folder in reversed(file.parents[:3]):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with whole_file(file, shared=True, durable=durable) as part:
        part.write_bytes(content)
