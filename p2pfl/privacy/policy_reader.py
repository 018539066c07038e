"""Reads policy.toml."""

import dataclasses
import logging
import tomllib
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from p2pfl.errors import ConfigError, require, unknown
from p2pfl.privacy.policy import MIN_ROWS, Policy
from p2pfl.text import decode_text, toml_value

__all__ = ["POLICY", "example_rule", "policy_of", "read_policy", "rule_name"]

log = logging.getLogger("p2pfl.privacy")
POLICY = Path("policy.toml")
"""The policy of the working folder. It counts unless --policy names another file."""


def read_policy(named: str | Path | None = None, *, is_of_script: bool = False) -> dict[str, Any]:
    """The rules in a policy file, by the names of Policy's fields, and its path as `policy`.

    Without a name, this reads policy.toml if it exists. Raises ConfigError: a rule that is not understood is never
    ignored.
    """
    path = Path(named).expanduser() if named else POLICY
    if not named and not (path.exists() or path.is_symlink()):
        return {}
    try:
        given = tomllib.loads(decode_text(path.read_bytes()))
    except OSError as error:
        fix = "correct its path, or write one with p2pfl init --policy"
        raise ConfigError(f"the policy {path} cannot be read ({error.strerror}); {fix}") from error
    except (UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
        raise ConfigError(f"the policy {path} is not TOML in UTF-8 ({error}); correct it") from error
    if not given:  # as after a failed copy; its site would believe itself protected
        fix = "add some, or delete it and write one with p2pfl init --policy"
        log.warning("the policy %s has no rules, so it demands only min_rows = %d; %s", path, MIN_ROWS, fix)
    try:
        policy = policy_of(given)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error
    # A script's weight need not count rows, and a word that is accepted in a file must do the same as `accept=`.
    if is_of_script and {*map(rule_name, given)} == {"accept"}:
        policy = dataclasses.replace(policy, min_rows=None)
    return {"policy": path, **dataclasses.asdict(policy)}


def policy_of(given: dict[str, Any]) -> Policy:
    """The policy in a table. A key may be spelt like its option, and a list may be a single text."""
    kinds, rules = get_type_hints(Policy), {}
    for key, value in given.items():
        name = rule_name(key)
        require(not isinstance(value, dict), f"[{key}] is a table, but a policy has none; remove that line")
        if name not in kinds:
            raise unknown("the rule", key, kinds)
        require(name not in rules, f"{name} is given twice; remove one")
        listed = get_origin(kinds[name]) is tuple
        require(value != [] or name != "columns", "columns is empty; list the columns, or remove the rule")
        try:
            rules[name] = msgspec.convert([value] if listed and isinstance(value, str) else value, kinds[name])
        except msgspec.ValidationError as error:
            literals = (kind for kind in (kinds[name], *get_args(kinds[name])) if get_origin(kind) is Literal)
            choices = get_args(next(literals, None))
            example = f"{name} = {' or '.join(map(toml_value, choices))}" if choices else example_rule(name)
            raise ConfigError(f"{key} is {value!r}; write it as in {example}") from error
    return Policy(**{"min_rows": MIN_ROWS, **rules})


def rule_name(key: str) -> str:
    """The field of Policy for a key of a file."""
    return key.lower().replace("-", "_")


def example_rule(name: str) -> str:
    """A line of policy.toml with this rule."""
    return f"{name} = {toml_value(Policy.__dataclass_fields__[name].metadata['example'])}"
