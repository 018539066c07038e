"""Combines the arguments of a script's `Group` with the place that a command has given to the script."""

from __future__ import annotations

import hashlib
import re
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from p2pfl.errors import ConfigError, require
from p2pfl.group.loop.program import checked_name
from p2pfl.group.member.site import GroupOptions
from p2pfl.group.places.variables import HostSettings, option_of, variable_of
from p2pfl.host.launched import Launched, site_name
from p2pfl.host.token_file import MonitorOptions
from p2pfl.link.address import is_loopback, parse_address
from p2pfl.sums.trees.digits import MOST_MEMBERS

__all__ = ["check_size", "on_trial", "placed"]

_FOLDER = "state"  # of a member whose script and command name none
_ARGUMENTS = {"relay": "relays", "allow_file": "allow"}  # of `Group`, where the setting has another name
_SECURING = ("network_key", "allow", "tls_cert", "tls_key", "tls_ca")
_PLAIN_NAME = re.compile(r"\w[\w.-]{0,99}")


def placed(options: GroupOptions) -> GroupOptions:
    """The options under `p2pfl launch`, or with the variables of this host. Raises UserError."""
    launched = Launched.here()
    if launched is None:
        return _on_host(options, HostSettings.here())
    if options.node is not None:
        if options.node.addresses and all(is_loopback(parse_address(each).host) for each in options.peers):
            return options
        raise ConfigError("p2pfl launch cannot move a node of your own to this host; let the Group make its node")
    check_size("the number of processes", launched.size)
    trial = on_trial(options, launched.rank, Path(launched.folder))
    listen = (launched.hosts[launched.rank],)
    return replace(trial, peers=launched.hosts, listen=listen, securing={"network_key": launched.network_key})


def check_size(field: str, size: int) -> None:
    """Raise ConfigError for more members than a masked sum can have."""
    require(
        size <= MOST_MEMBERS,
        f"{field} is {size:,}, but a group has at most {MOST_MEMBERS} members; for more, use a course, as in "
        f"`p2pfl simulate digits --topology.n {size}`",
    )


def on_trial(options: GroupOptions, index: int, home: Path) -> GroupOptions:
    """The options without any address or key of the script, and with a folder in `home`. The policy stays."""
    return replace(
        options,
        name=site_name(index),
        folder=home / site_name(index) / _stand_in(options.folder),
        peers=(),
        listen=(),
        advertise=(),
        relays=(),
        gone=(),
        dial_only=False,
        securing={},
        monitor=MonitorOptions(),
    )


def _stand_in(folder: str | Path | None) -> str:
    """A name for a script's folder. Two folders never get the same one, since they would then share their runs.

    >>> _stand_in(None), _stand_in("./state-2/"), _stand_in("/srv/p2pfl")
    ('state', 'state-2', 'state-f16f5a11')
    """
    name = _FOLDER if folder is None else str(Path(folder))
    if _PLAIN_NAME.fullmatch(name):
        return name
    return f"{_FOLDER}-{hashlib.blake2b(name.encode(errors='surrogateescape'), digest_size=4).hexdigest()}"


def _on_host(options: GroupOptions, settings: HostSettings) -> GroupOptions:
    for name, value in settings.given.items():
        options = _with_setting(options, name, value)
    check_size("the number of peers", len(settings.peers))
    checked_name("run", options.run)
    if options.folder is None and (settings.peers or settings.track):
        return replace(options, folder=_FOLDER)
    return options


def _with_setting(options: GroupOptions, name: str, value: Any) -> GroupOptions:
    """Raises ConfigError if the script has another value."""
    argument = _ARGUMENTS.get(name, name)
    monitor = asdict(options.monitor)
    own = {**options.securing, **monitor}.get(argument, getattr(options, argument, None))
    if own and not _is_same(own, value):
        raise ConfigError(
            f"the script passes another {argument}= to its Group than {option_of(name)} or {variable_of(name)} gives, "
            f"which is {' '.join(value) if isinstance(value, tuple) else value}; leave one of the two out"
        )
    if argument in _SECURING:
        return replace(options, securing={**options.securing, argument: value})
    if argument in monitor:
        return replace(options, monitor=replace(options.monitor, **{argument: value}))
    return replace(options, **{argument: value})


def _is_same(own: Any, given: object) -> bool:
    if isinstance(given, Path):
        return isinstance(own, str | Path) and Path(own).expanduser().resolve() == given.resolve()
    if isinstance(given, tuple):
        return given == (tuple(own) if isinstance(own, list | tuple) else (own,))
    return bool(own == given)
