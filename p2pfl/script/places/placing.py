"""Combines the arguments of a script's `Group` with the place that a command has given to the script."""

import hashlib
import re
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from p2pfl.errors import ConfigError, require
from p2pfl.host.launched import Launched, site_name
from p2pfl.host.token_file import MonitorOptions
from p2pfl.link.address import is_loopback, parse_address
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.peer_protocol.member.site_rules import given_policy
from p2pfl.peer_protocol.size_limit import check_size
from p2pfl.privacy.words import checked_words
from p2pfl.script.backend.settings import checked_name
from p2pfl.script.places.job import job_host
from p2pfl.script.places.variables import USUAL_FOLDER, HostSettings, TopologyChoice, option_of, variable_of

__all__ = ["chosen", "is_same_setting", "on_trial", "placed", "stand_in", "unplaced", "with_consent"]

_ARGUMENTS = {"relay": "relays", "allow_file": "allow"}  # of `Group`, where the setting has another name
_SECURING = ("network_key", "allow", "tls_cert", "tls_key", "tls_ca")
_OF_CHOICE = ("course", "course_settings", "unmasked", "may_be_left_out", "accept")
_OF_HOSTS = (*_OF_CHOICE, "track")  # a trial replaces the variables that are neither here nor in the next line
_ALSO_ON_TRIAL = ("run", "policy")
_PLAIN_NAME = re.compile(r"\w[\w.-]{0,99}")


def placed(options: GroupOptions) -> GroupOptions:
    """The options in a job, under `p2pfl launch`, or with the variables of this host. Raises UserError."""
    return with_consent(_in_place(options))


def with_consent(options: GroupOptions) -> GroupOptions:
    """The options with `may_be_left_out` and `accept` in their policy. Call it last: a place may name the policy."""
    if not (options.may_be_left_out or options.accept):
        return options
    policy = given_policy(options.policy)
    consents = policy.may_be_left_out or options.may_be_left_out
    return replace(options, policy=replace(policy, may_be_left_out=consents, accept=(*policy.accept, *options.accept)))


def _in_place(options: GroupOptions) -> GroupOptions:
    if (job := job_host()) is not None:
        require(not options.has_course, "a job runs among peers; leave out the script's topology= and course=")
        return job.placed(options)
    launched = Launched.here()
    if launched is None:
        return _on_host(options, HostSettings.here())
    course = Path(launched.course) if launched.course else None
    choice = TopologyChoice(
        course=course,
        course_settings=launched.settings,
        unmasked=launched.unmasked,
        may_be_left_out=launched.may_be_left_out,
        accept=launched.accept,
    )
    options = chosen(options, choice)
    if options.node is not None:
        if options.node.addresses and all(is_loopback(parse_address(each).host) for each in options.peers):
            return options
        raise ConfigError("p2pfl launch cannot move a node of your own to this host; let the Group make its node")
    check_size("the number of processes", launched.size)
    trial = on_trial(options, launched.rank, Path(launched.folder))
    listen = (launched.hosts[launched.rank],)
    return replace(trial, peers=launched.hosts, listen=listen, securing={"network_key": launched.network_key})


def chosen(options: GroupOptions, choice: TopologyChoice) -> GroupOptions:
    """The options with the topology of a command, which replaces the script's. Its other settings join the script's."""
    options = replace(options, masked=options.masked and not choice.unmasked)
    options = replace(options, may_be_left_out=options.may_be_left_out or choice.may_be_left_out)
    options = replace(options, accept=(*options.accept, *checked_words(choice.accept)))
    names_topology = choice.course is not None or choice.course_settings.keys() & {"topology.family", "topology.file"}
    if options.is_course_own and not names_topology:
        return replace(options, course_settings={**options.course_settings, **choice.course_settings})
    return replace(options, course=choice.course, course_settings=choice.course_settings, is_course_own=False)


def on_trial(options: GroupOptions, index: int, home: Path) -> GroupOptions:
    """The options without any address or key of the script, and with a folder in `home`. The policy stays."""
    for name, value in HostSettings.here().given.items():
        require(
            name not in _OF_HOSTS, f"{variable_of(name)} is only for a host; unset it, or use this command's options"
        )
        if name in _ALSO_ON_TRIAL:
            options = _with_setting(options, name, value)
    return replace(unplaced(options), name=site_name(index), folder=home / site_name(index) / stand_in(options.folder))


def unplaced(options: GroupOptions) -> GroupOptions:
    """The options without any address, port or key of the script."""
    return replace(
        options,
        peers=(),
        listen=(),
        advertise=(),
        relays=(),
        gone=(),
        sites=0,
        dial_only=False,
        securing={},
        monitor=MonitorOptions(),
    )


def stand_in(folder: str | Path | None) -> str:
    """A name for a script's folder. Two folders never get the same one, since they would then share their runs.

    >>> stand_in(None), stand_in("./state-2/"), stand_in("/srv/p2pfl")
    ('state', 'state-2', 'state-f16f5a11')
    """
    name = USUAL_FOLDER if folder is None else str(Path(folder))
    if _PLAIN_NAME.fullmatch(name):
        return name
    return f"{USUAL_FOLDER}-{hashlib.blake2b(name.encode(errors='surrogateescape'), digest_size=4).hexdigest()}"


def _on_host(options: GroupOptions, settings: HostSettings) -> GroupOptions:
    for name, value in settings.given.items():
        if name not in _OF_CHOICE:
            options = _with_setting(options, name, value)
    options = chosen(options, settings)
    is_placed = options.has_course or settings.seat is None
    require(is_placed, "--seat is for a course; among peers, a host's index is its place in --peers, so leave it out")
    check_size("the number of peers", len(options.peers))
    checked_name("run", options.run)
    if options.folder is None and (settings.peers or settings.track or settings.course or settings.course_settings):
        return replace(options, folder=USUAL_FOLDER)
    return options


def _with_setting(options: GroupOptions, name: str, value: Any) -> GroupOptions:
    """Raises ConfigError if the script has another value."""
    argument = _ARGUMENTS.get(name, name)
    monitor = asdict(options.monitor)
    own = {**options.securing, **monitor}.get(argument, getattr(options, argument, None))
    if name == "run" and own and own != value:  # the script's own names keep its folds apart within an experiment
        return replace(options, run=checked_name("--run with the script's run=", f"{value}.{own}"))
    if own and not is_same_setting(own, value):
        raise ConfigError(
            f"the script passes another {argument}= to its Group than {option_of(name)} or {variable_of(name)} gives, "
            f"which is {' '.join(value) if isinstance(value, tuple) else value}; leave one of the two out"
        )
    if argument in _SECURING:
        return replace(options, securing={**options.securing, argument: value})
    if argument in monitor:
        return replace(options, monitor=replace(options.monitor, **{argument: value}))
    return replace(options, **{argument: value})


def is_same_setting(own: Any, given: object) -> bool:
    """Whether a script's argument says what a setting of its host says."""
    if isinstance(given, Path):
        return isinstance(own, str | Path) and Path(own).expanduser().resolve() == given.resolve()
    if isinstance(given, tuple):
        return given == (tuple(own) if isinstance(own, list | tuple) else (own,))
    return bool(own == given)
