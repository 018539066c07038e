"""The options of a node as keyword arguments of a Python function, instead of a command line."""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, get_origin

import msgspec

from p2pfl.app.client.node_keywords import NodeKeywords
from p2pfl.app.host.service.network_access import accept, find_invitation
from p2pfl.app.host.service.process_options import SiteOptions
from p2pfl.app.terminal.options import Option, options_of, with_values
from p2pfl.errors import ConfigError, CourseError, IdentityError, P2pflError, require, unknown
from p2pfl.group.places.placing import is_same_setting
from p2pfl.group.places.variables import HostSettings, option_of, variable_of
from p2pfl.host.launched import Launched
from p2pfl.node.credentials.invitation import is_invitation
from p2pfl.privacy.policy_reader import read_policy

__all__ = ["as_commanded", "as_keywords", "process_options"]


def as_commanded(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """A script's keywords, with `peers`, and with what its command or its host's variables say. Raises ConfigError."""
    in_file = (
        "--unmasked and options such as --course.name are for a Group; for p2pfl.join, write them in --course FILE"
    )
    if (launched := Launched.here()) is not None:
        require(not (launched.settings or launched.unmasked), in_file)
        return {**keywords, **launched.keywords, "peers": launched.peers}
    settings = HostSettings.here()
    require(not (settings.course_settings or settings.unmasked), in_file)
    for name, value in settings.given.items():
        where = f"{option_of(name)} or {variable_of(name)}"
        require(name in ("peers", *NodeKeywords.__annotations__), f"{where} is for a Group, not for join; leave it out")
        is_free = keywords.get(name) in (None, (), "") or is_same_setting(keywords[name], value)
        require(is_free, f"the script passes another {name} to p2pfl.join than {where} gives; leave one of the two out")
    return {**keywords, **settings.given}


def process_options(peers: str | Sequence[str], given: Mapping[str, Any]) -> SiteOptions:
    """Convert the keywords, except `course` and `roles`. `peers`: addresses, an invitation, or a file with one.

    Raises ConfigError for an unknown name and for a value of the wrong type, IdentityError if an invitation cannot be
    stored.
    """
    if isinstance(peers, str) and (is_invitation(peers) or Path(peers).is_file()):
        tables = accept(find_invitation(peers))
    else:
        tables = {"peers": peers}
    named = given.get("policy")
    tables |= read_policy(named if isinstance(named, (str, Path)) else None)
    require("dry_run" not in given, "dry_run is no keyword; read the terms with p2pfl join INVITATION --dry-run")
    for name in given:
        if name not in NodeKeywords.__annotations__:
            raise unknown("the keyword", name, NodeKeywords.__annotations__)
    values = {**tables, **given}
    chosen = [each for each in options_of(SiteOptions) if each.field in values]
    typed = {each.path: _typed(each, values[each.field]) for each in chosen}
    try:
        options: SiteOptions = with_values(SiteOptions, typed)
    except ConfigError as error:
        raise as_keywords(error) from error
    return options


def as_keywords(error: P2pflError) -> P2pflError:
    """The same error, with the names of options as keywords: `network_key` instead of `--network-key`."""

    def keyword(found: re.Match[str]) -> str:
        name = found[1].replace("-", "_")
        if name == "fresh":
            return "fresh=True"
        if name not in NodeKeywords.__annotations__ and name != "peers":
            return found[0]
        return f"{name}={found[2]}" if found[2] else name

    sentence = re.sub(r"--([a-z]+(?:-[a-z]+)*)(?: (\d+)\b(?![.:]\d))?", keyword, str(error))
    advises = isinstance(error, (ConfigError, IdentityError)) or (type(error) is CourseError and sentence != str(error))
    if advises:
        error = copy.copy(error)  # with its attributes, such as the rules of a PolicyError
        error.args = (sentence,)
    return error


def _typed(option: Option, value: object) -> Any:
    """Check the value of a keyword. A text also stands for a path, and for a list with one entry."""
    is_single = isinstance(value, str) and get_origin(option.hint) is tuple
    try:
        return msgspec.convert((value,) if is_single else value, option.hint, dec_hook=_decoded)
    except msgspec.ValidationError as error:
        what = str(error).partition(" - at `$")[0]
        raise ConfigError(f"{option.field}: {what[:1].lower()}{what[1:]}") from error


def _decoded(kind: type, value: Any) -> Any:
    if kind is Path and isinstance(value, (str, Path)):
        return Path(value)
    raise ValueError(f"{value!r} is not a path; give a string")
