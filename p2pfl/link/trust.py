"""Trust policies: they decide which peer ids a node admits. Combine them with `&`; then all must agree.

A policy is asked once per handshake, after the other end has proven its identity, and before any application data is
sent or read.
"""

import logging
import os
import re
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import orjson

from p2pfl.crypto.identity import Succession, checked_id, is_peer_id, named_ids, peer_id_of, short_id, written_id
from p2pfl.errors import ConfigError, UntrustedPeer
from p2pfl.link.address import is_loopback
from p2pfl.link.successors import Successors
from p2pfl.system.atomic import locked, whole_file
from p2pfl.text import decode_text, visible

__all__ = [
    "AllOf",
    "AllowList",
    "HubTrust",
    "NetworkKeyTrust",
    "Open",
    "Tofu",
    "TrustPolicy",
    "allowed_ids",
    "parse_trust",
]

log = logging.getLogger(__name__)
_OTHER_TRUST = (
    "choose another trust policy (--trust, or in a program network_key= or allow=), "
    "or set insecure_open (--insecure-open)"
)
# Blocks come first, since some begin like the comment of a line. One that is not closed runs to the end.
_COMMENT = re.compile(
    r"(?s:[ \t]*(?:/\*.*?(?:\*/|\Z)|<!--.*?(?:-->|\Z)|%\{.*?(?:%\}|\Z)|--\[\[.*?(?:\]\]|\Z)))"
    r"""|(?s:("{3}|'{3}).*?(?:\1|\Z))"""
    r"|(?im:#.*|^[ \t]*(?://|;|--|%|::|@?rem[ \t]).*)"
)


class TrustPolicy(Protocol):
    """Decides which peers a node may link to. Subclass it and implement `admit` for a policy of your own."""

    @abstractmethod
    def admit(self, peer_id: str, label: str | None) -> None:
        """Raise UntrustedPeer if the peer is not admitted.

        `label` is the address that this node dialled, or None if the peer dialled this node.
        """

    def succeed(self, succession: Succession) -> None:
        """Handle the claim of a peer that its key replaces another one. Called before `admit`.

        Raises UntrustedPeer if the old key did not sign this, or signed it for another key before.
        """
        return  # most policies do not depend on ids

    def recheck(self, peer_id: str) -> None:
        """Raise UntrustedPeer if an admitted peer is no longer trusted. Called every second for each link."""
        return  # most policies never change

    @property
    def needs_network_key(self) -> bool:
        """Whether the policy requires a network key."""
        return False

    @property
    def judges_diallers(self) -> bool:
        """Whether the policy also decides about peers that dial this node."""
        return True

    @property
    def only_here(self) -> str:
        """The reason why peers on other hosts may not dial this node, and the fix. Empty if they may."""
        return ""  # most policies are safe on any network

    def check_listen(self, host: str) -> None:
        """Raise ConfigError if the policy is too weak for listening on this host."""
        if self.only_here and not is_loopback(host):
            where = host or "all addresses"
            raise ConfigError(f"this node may listen on loopback only, not on {where}: {self.only_here}")

    def __and__(self, other: TrustPolicy) -> TrustPolicy:
        """The policy that admits a peer only if both policies do."""
        return AllOf((self, other))


@dataclass(frozen=True, slots=True)
class AllOf(TrustPolicy):
    """Admits a peer only if all its policies do."""

    policies: tuple[TrustPolicy, ...]

    def admit(self, peer_id: str, label: str | None) -> None:
        for policy in self.policies:
            policy.admit(peer_id, label)

    def succeed(self, succession: Succession) -> None:
        for policy in self.policies:
            policy.succeed(succession)

    def recheck(self, peer_id: str) -> None:
        for policy in self.policies:
            policy.recheck(peer_id)

    @property
    def needs_network_key(self) -> bool:
        return any(policy.needs_network_key for policy in self.policies)

    @property
    def judges_diallers(self) -> bool:
        return any(policy.judges_diallers for policy in self.policies)

    @property
    def only_here(self) -> str:
        return next((policy.only_here for policy in self._at_the_door if policy.only_here), "")

    def check_listen(self, host: str) -> None:
        for policy in self._at_the_door:
            policy.check_listen(host)

    @property
    def _at_the_door(self) -> tuple[TrustPolicy, ...]:
        """The policies that decide about peers that dial this node. If there are none, all policies."""
        return tuple(policy for policy in self.policies if policy.judges_diallers) or self.policies


class AllowList(TrustPolicy):
    """Admits the peers on a list of ids, or in a text file with one id per line.

    An id may follow a name, as in `north: ID`. The name is only for the reader. The file may have comments in the
    usual styles, such as `#`, `//` and `/* */`. An entry that begins with any other sign is refused.

    The file is read again when it changes, so that peers can be added and removed while the node runs. A damaged file
    admits no peer until it is repaired, so that an editing mistake cannot admit a banned peer. Open links stay open
    until then, except those of peers in a line that is not understood.

    A peer that has renewed its key is admitted if its old id is on the list, and its old key is rejected from then on.
    Update the list before the peer renews its key again.
    """

    def __init__(
        self, ids: Iterable[str] = (), *, file: str | Path | None = None, successors: str | Path | None = None
    ) -> None:
        """`successors` is the folder that remembers renewed keys. Without it, they are forgotten when the process ends.

        Raises ConfigError for an invalid peer id, an unreadable file, or a list without peers.
        """
        self._given = frozenset(checked_id(entry, "trust.allow") for entry in ids)
        self._file = None if file is None else Path(file)
        self._stamp: tuple[int, ...] = ()
        self._listed: frozenset[str] = frozenset()
        self._doubted: set[str] = set()  # ids in lines that are not understood, and may be meant as comments
        self._trouble = ""  # the last logged problem with the file
        self._successors = Successors(successors)
        self._warned: set[str] = set()  # replaced ids on the list that were reported
        self.reload()
        if not self.ids and self._file is None:
            raise ConfigError("trust.allow has no peers; add their ids, or set trust.allow_file")

    @property
    def ids(self) -> frozenset[str]:
        """The ids on the list and in the file."""
        return self._given | self._listed

    @property
    def present_ids(self) -> frozenset[str]:
        """One id for each peer on the list: the newest, if it has renewed its key."""
        return frozenset(self._successors.ids_of(each)[-1] for each in self.ids)

    def reload(self) -> None:
        """Read the file again if it has changed.

        Raises ConfigError if this fails; then no peer in the file is admitted.
        """
        if self._file is None:
            return
        try:
            status = self._file.stat()
            stamp = (status.st_mtime_ns, status.st_size, status.st_ino)
            if stamp == self._stamp:
                return
            self._stamp, self._listed = (), frozenset()
            entries = _entries(decode_text(self._file.read_bytes()))
        except (OSError, UnicodeDecodeError) as error:
            self._stamp, self._listed = (), frozenset()
            raise ConfigError(f"trust.allow_file {self._file} cannot be read ({error}); check the path") from error
        self._doubted = {each for entry in entries if not is_peer_id(written_id(entry)) for each in named_ids(entry)}
        self._listed = frozenset(checked_id(entry, f"trust.allow_file {self._file}") for entry in entries)
        self._stamp = stamp

    def admit(self, peer_id: str, label: str | None) -> None:
        self._follow()
        self._successors.check(peer_id)
        renewed = (old for old, new in self._successors.all().items() if new == peer_id)
        if not self._has(peer_id) and not any(map(self._has, renewed)):
            raise UntrustedPeer(f"{short_id(peer_id)} is not on the allow list; add {peer_id} to admit it")

    def recheck(self, peer_id: str) -> None:
        if self._follow() or peer_id in self._doubted:
            self.admit(peer_id, None)

    def succeed(self, succession: Succession) -> None:
        self._follow()
        old, new = peer_id_of(succession.old_key), peer_id_of(succession.new_key)
        if not self._has(old) and succession.valid:
            return
        self._successors.accept(succession)
        if old not in self._warned:
            log.warning("%s has renewed its key; put %s on the allow list in place of %s", short_id(old), new, old)
            self._warned.add(old)

    def _has(self, peer_id: str) -> bool:
        return peer_id in self._given or peer_id in self._listed

    def _follow(self) -> bool:
        """Read the file again if it has changed. False: it is damaged, which is logged once."""
        try:
            self.reload()
        except ConfigError as error:
            if self._trouble != str(error):
                log.error("%s", error)
            self._trouble = str(error)
            return False
        self._trouble = ""
        return True

    def __repr__(self) -> str:
        return f"<AllowList of {len(self.ids)} peers>"


def allowed_ids(policy: TrustPolicy) -> frozenset[str] | None:
    """The peers that all allow lists within a policy admit; None if it has no such list."""
    if isinstance(policy, AllOf):
        lists = [ids for ids in map(allowed_ids, policy.policies) if ids is not None]
        return frozenset.intersection(*lists) if lists else None
    return policy.present_ids if isinstance(policy, AllowList) else None


class Tofu(TrustPolicy):
    """Trust on first use: the first peer id at a dialled address is pinned, and required there from then on.

    It protects only the addresses that this node dials. A peer that dials this node has no fixed address to pin, and is
    admitted. So with this policy alone, only links from this host are accepted. Add a network key or an allow list
    for other hosts.
    """

    def __init__(self, path: str | Path) -> None:
        """`path` is the JSON file of the pins (address -> peer id). Raises ConfigError if it is damaged."""
        self._path = Path(path)
        self._pins = _read_pins(self._path)
        self._successors = Successors(self._path.with_name("successors"))

    @property
    def pins(self) -> dict[str, str]:
        """A copy of the pins: address -> peer id."""
        return dict(self._pins)

    @property
    def judges_diallers(self) -> bool:
        return False

    @property
    def only_here(self) -> str:
        return (
            "trust 'tofu' checks only the nodes that this one dials, and would admit every stranger that dials in; "
            "add a network key (--network-key FILE) or an allow list (--allow PEER_ID)"
        )

    def recheck(self, peer_id: str) -> None:
        self._successors.check(peer_id)

    def admit(self, peer_id: str, label: str | None) -> None:
        self._successors.check(peer_id)
        if label is None:
            return
        if label not in self._pins:
            port, _, path = label.partition("/")
            if (known := self._pins.get(port, peer_id)) != peer_id:  # another path must not get around a pin
                raise UntrustedPeer(
                    f"{port} was {known}, and {peer_id} answers there at /{path}; if two nodes share that port, add "
                    f'the line "{label}": "{peer_id}" to {self._path}'
                )
            self._pin({label: peer_id})
        if (pinned := self._pins[label]) != peer_id:
            raise UntrustedPeer(
                f"{label} was {pinned} and now answers as {peer_id}; if the peer has changed its key, "
                f"remove the line with {label} from {self._path}"
            )

    def succeed(self, succession: Succession) -> None:
        """Move the pins of the old key to the new one; see TrustPolicy."""
        old, new = peer_id_of(succession.old_key), peer_id_of(succession.new_key)
        known, pinned = self._successors.all(), self._pins.values()
        # A peer that was pinned only under its new key may revoke one old key, which could still dial in.
        moved = new in pinned and new not in known.values()
        if succession.valid and old not in known and old not in pinned and not moved:
            return  # strangers may sign anything; nothing is stored about them
        self._successors.accept(succession)
        if old in self._pins.values():
            self._pin({}, moved=(old, new))

    def _pin(self, first_met: dict[str, str], moved: tuple[str, str] = ("", "")) -> None:
        """Add pins, and move those of one id to another. If other nodes share the file, their pins take precedence."""
        old, new = moved
        try:
            with _locked(self._path.parent):
                pins = {
                    label: new if pin == old else pin for label, pin in (first_met | _read_pins(self._path)).items()
                }
                with whole_file(self._path, shared=True) as part:
                    part.write_bytes(orjson.dumps(pins, option=orjson.OPT_INDENT_2 | orjson.OPT_SORT_KEYS))
        except (OSError, ConfigError) as error:  # without the file, the pin would be lost at the next start
            why = f"{self._path} cannot be written ({error.strerror})" if isinstance(error, OSError) else error
            raise UntrustedPeer(f"the peer cannot be pinned: {why}") from error
        self._pins = pins

    def __repr__(self) -> str:
        return f"<Tofu {self._path}, {len(self._pins)} pins>"


class HubTrust(TrustPolicy):
    """Requires a certain peer at one address. It decides about no other peers, so combine it with another policy.

    If the peer renews its key, the new key is required from then on.
    """

    def __init__(self, place: str, hub: str, *, successors: str | Path | None = None) -> None:
        """`hub`: the required peer id; `place`: see Address.place; `successors`: the folder that remembers renewed
        keys.
        """
        self._place = place
        self._hub = hub
        self._successors = Successors(successors)

    @property
    def judges_diallers(self) -> bool:
        return False

    def admit(self, peer_id: str, label: str | None) -> None:
        self._successors.check(peer_id)
        if label == self._place and peer_id != (hub := self._successors.ids_of(self._hub)[-1]):
            raise UntrustedPeer(
                f"{label} answers as {short_id(peer_id)}, but the invitation is from {short_id(hub)}; ask for a new "
                "invitation"
            )

    def succeed(self, succession: Succession) -> None:
        if not succession.valid or peer_id_of(succession.old_key) in self._successors.ids_of(self._hub):
            self._successors.accept(succession)

    def recheck(self, peer_id: str) -> None:
        self._successors.check(peer_id)

    def __repr__(self) -> str:
        return f"<HubTrust {short_id(self._hub)} at {self._place}>"


@dataclass(frozen=True, slots=True)
class NetworkKeyTrust(TrustPolicy):
    """Admits every peer with the network key, which the handshake has verified."""

    def admit(self, peer_id: str, label: str | None) -> None:
        """Admit every peer: without the key, the handshake fails."""

    @property
    def needs_network_key(self) -> bool:
        return True


@dataclass(frozen=True, slots=True)
class Open(TrustPolicy):
    """Admits every peer, but only on loopback unless `insecure_open` is set."""

    insecure_open: bool = False

    @property
    def only_here(self) -> str:
        if self.insecure_open:
            return ""
        return f"trust is 'open'; {_OTHER_TRUST}"

    def admit(self, peer_id: str, label: str | None) -> None:
        if label is not None and not self.insecure_open and not is_loopback(_host_of(label)):
            raise UntrustedPeer(
                f"{short_id(peer_id)} at {label} is not on this host, and trust is 'open'; {_OTHER_TRUST}"
            )


def parse_trust(
    names: Iterable[str],
    *,
    allow: Iterable[str] = (),
    allow_file: str | Path | None = None,
    known_peers: str | Path = "known_peers.json",
    insecure_open: bool = False,
) -> TrustPolicy:
    """Create the policy of a configuration. All policies in `names` must agree: allow_list, tofu, network_key or open.

    The folder `successors` beside `known_peers` remembers renewed keys.

    Raises ConfigError for an unknown name, for no names, and for missing settings of a policy.
    """
    makers: dict[str, Callable[[], TrustPolicy]] = {
        "allow_list": lambda: AllowList(allow, file=allow_file, successors=Path(known_peers).with_name("successors")),
        "tofu": lambda: Tofu(known_peers),
        "network_key": NetworkKeyTrust,
        "open": lambda: Open(insecure_open),
    }
    policies: list[TrustPolicy] = []
    for name in names:
        if name not in makers:
            raise ConfigError(f"trust is '{name}'; it must be one of {', '.join(makers)}")
        policies.append(makers[name]())
    if not policies:
        raise ConfigError(f"trust is empty; choose from {', '.join(makers)}")
    return policies[0] if len(policies) == 1 else AllOf(tuple(policies))


def _entries(text: str) -> list[str]:
    """The lines of a file without their comments, unless only a spreadsheet's separators are left."""
    lines = _COMMENT.sub("", "\n".join(visible(text).splitlines())).splitlines()
    return [line.strip() for line in lines if re.search(r"""[^\s,;"']""", line)]


def _host_of(label: str) -> str:
    """The host of "host", "host:port", "[v6]:port" or "ws://host:port/path"."""
    label = label.rpartition("://")[2].partition("/")[0]
    if label.startswith("["):
        return label[1:].partition("]")[0]
    return label if label.count(":") > 1 else label.partition(":")[0]


def _read_pins(path: Path) -> dict[str, str]:
    """Read the pins from a file; none if it does not exist. Raises ConfigError if it is damaged."""
    try:
        pins = orjson.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"trust.known_peers {path} cannot be read ({error}); repair the file or move it away"
        ) from error
    if not isinstance(pins, dict) or not all(isinstance(pin, str) and is_peer_id(pin) for pin in pins.values()):
        raise ConfigError(
            f"trust.known_peers {path} does not map addresses to peer ids; repair the file or move it away"
        )
    return pins


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a folder against changes by other processes. Creates it if necessary."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with ExitStack() as opened:
        try:
            opened.enter_context(_holding(folder, os.O_RDONLY))
        except OSError:  # Windows opens no folders, and network file systems lock only files that are open for writing
            opened.enter_context(_holding(folder / ".lock", os.O_RDWR | os.O_CREAT))
        yield


@contextmanager
def _holding(path: Path, flags: int) -> Iterator[None]:
    """Open a file or a folder, and wait for its lock."""
    with closing(_OpenPath(os.open(path, flags, 0o600))) as opened, locked(opened, wait=True):
        yield


class _OpenPath:
    """A descriptor as an object, since Python's files cannot stand for a folder."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def fileno(self) -> int:
        return self._descriptor

    def close(self) -> None:
        os.close(self._descriptor)
        self._descriptor = -1
