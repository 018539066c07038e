"""The commands `p2pfl key`, which makes a network key, and `p2pfl id`, which shows or renews a node's identity."""

import sys
from dataclasses import dataclass
from pathlib import Path

from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.errors import ConfigError, require
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse

__all__ = ["id_command", "key_command"]

_OF_COURSES = Path(".p2pfl/identity.key")


@dataclass(frozen=True, slots=True)
class KeyOptions:
    """Make a network key. All hosts of the network need a copy of the file."""

    file: Positional[Path | None] = None
    """The new key file; it must not exist yet."""
    for_relay: bool = False
    """Print the key for `p2pfl relay` instead, which does not admit to the course. It follows from the network key or
    invitation in FILE; by default from the key of this folder's `p2pfl host`."""


@dataclass(frozen=True, slots=True)
class IdOptions:
    """Print a node's peer id, for allow lists. Peer ids are public. The key is created if it does not exist."""

    file: Positional[Path] = _OF_COURSES
    """A key file, a script such as train.py or -m package.train, or site.toml for the service of this folder. The
    default is the key of a server, or of a node with a course."""
    folder: Path | None = None
    """The folder of a script, if its command or its Group names one; by default state."""
    renew: bool = False
    """First replace the key by a new one, signed by the old one. Peers that trusted the old key trust the new one."""


def key_command(arguments: list[str]) -> int:
    """Run `p2pfl key`. Returns the exit code; raises UserError."""
    options = parse(KeyOptions, arguments, "p2pfl key")
    if options.for_relay:
        from p2pfl.course.hosting.node_process.network_access import hub_key  # noqa: PLC0415 - loads the node
        from p2pfl.node.credentials.invitation import (  # noqa: PLC0415 - loads the node
            RELAY_KEY,
            network_secret,
            relay_key,
        )

        key = network_secret(options.file)[0] or hub_key()
        sys.stdout.write(f"{RELAY_KEY}{relay_key(key).secret.hex()}\n")
        return 0
    if options.file is None:
        raise ConfigError("FILE is missing; name the new key file, such as network.key")
    NetworkKey.generate().save(options.file)
    sys.stdout.write(f"network key written to {options.file}; copy it to every host over a secure channel\n")
    return 0


def id_command(arguments: list[str]) -> int:
    """Run `p2pfl id`. Returns the exit code; raises UserError."""
    options = parse(IdOptions, [word for word in arguments if word != "-m"], "p2pfl id")
    file = _key_file(options, is_module="-m" in arguments)
    if options.renew:
        from p2pfl.host.link_options import own_identity  # noqa: PLC0415 - loads the node

        identity, held = own_identity(file)
        with held:  # fails while a node uses this identity
            identity.renewed().save(file, replace=True)
    sys.stdout.write(f"{Identity.load_or_create(file).peer_id}\n")
    return 0


def _key_of_service(folder: Path) -> Path:
    """It is never created here, since a founder has another file than the members that it invites."""
    from p2pfl.course.hosting.node_process.network_access import HUB_IDENTITY, SITE_IDENTITY  # noqa: PLC0415 - loads the node

    for file in (folder / SITE_IDENTITY, folder / HUB_IDENTITY):
        if file.exists():
            return file
    raise ConfigError(f"no service has run in {folder.absolute()}, so it has no id yet; start `p2pfl serve` there")


def _key_file(options: IdOptions, *, is_module: bool) -> Path:
    if options.file.name == "site.toml":
        return _key_of_service(options.file.parent)
    is_script = is_module or options.file.suffix == ".py"
    if not (is_script or options.folder):
        return options.file
    require(is_script or options.file == _OF_COURSES, "a key file and --folder are both given; leave one of them out")
    from p2pfl.course.runs.script_folders import MEMBER_KEY  # noqa: PLC0415 - loads numpy
    from p2pfl.script.places.variables import USUAL_FOLDER, HostSettings  # noqa: PLC0415 - only a script needs it

    folder = options.folder or HostSettings.here().folder or Path(USUAL_FOLDER)
    return folder.expanduser() / MEMBER_KEY
