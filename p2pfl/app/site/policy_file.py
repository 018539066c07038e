"""Reads policy.toml, and writes one with all rules explained."""

from __future__ import annotations

import dataclasses
import tomllib
from pathlib import Path
from typing import Any, get_origin, get_type_hints

import msgspec

from p2pfl.errors import ConfigError, require, unknown
from p2pfl.privacy.policy import MIN_ROWS, Policy
from p2pfl.text import decode_text

__all__ = ["POLICY", "TEMPLATE", "read_policy"]

POLICY = Path("policy.toml")
"""The policy of the working folder. It counts unless --policy names another file."""

TEMPLATE = """\
# The rules of this site. A node refuses every course that breaks one, before it takes part.
# `p2pfl join INVITATION --dry-run` shows what a course would reveal. Each rule is also an option, such as --min-rows.

# "secure-sum": updates leave only as part of a sum over several sites.
# "noise": they leave only with differential privacy; set epsilon_max or example_epsilon_max too.
# Without this line, whoever collects the updates can see those of this site.
require = "secure-sum"

# The fewest distinct rows behind an update, a metric, a mean, or a value of a category.
min_rows = 10

# The column that names the person of each row. min_rows and epsilon then count persons, and the column never leaves.
# person = "patient_id"

# Accept a course whose totals can show single rows to whoever adds them, such as boost without noise.
# single_rows = true

# The columns that may be used. All others are left out. Without this line, all may be used.
# columns = ["age", "pressure", "diagnosis"]

# Values of categories and classes that may leave although they are rare, or the course has noise.
# values = ["diagnosis=ill", "diagnosis=healthy", "sex=*"]

# Code and pretrained models of this host that a course may use.
# code = ["my_model:Net"]

# "secret" hides the random numbers of training from others. Set it if code that the course names adds noise.
# seeds = "secret"

# Accept a secure sum whose members train differently. Such a sum can be nearly the update of one site.
# unequal_sums = true

# Let a course of statistics show this site's own counts and means beside those of the others.
# site_statistics = true

# Limits for secure sums. With any of them, a course without secure sums is refused.
# min_cohort = 5           # the fewest sites in a sum
# min_threshold = 0.6      # more than this share of the others must collude to reveal an update
# sessions_per_hour = 100  # the most sums per hour, over all runs

# The privacy budget of this site's data, over all runs. With it, a course without noise is refused.
# epsilon_max = 8.0          # for the site as a whole
# example_epsilon_max = 8.0  # for each example; without epsilon_max, it requires privacy.unit = "example"
# epsilon_delta = 1e-5
"""


def read_policy(named: str | Path | None = None) -> dict[str, Any]:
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
        fix = "correct --policy, or write one with p2pfl init --policy"
        raise ConfigError(f"the policy {path} cannot be read ({error.strerror}); {fix}") from error
    except (UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
        raise ConfigError(f"the policy {path} is not TOML in UTF-8 ({error}); correct it") from error
    try:
        policy = Policy(**{"min_rows": MIN_ROWS, **_rules(given)})
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error
    return {"policy": path, **dataclasses.asdict(policy)}


def _rules(given: dict[str, Any]) -> dict[str, Any]:
    """Check names and types. A key may be spelt like its option, and a list may be a single text."""
    kinds, rules = get_type_hints(Policy), {}
    for key, value in given.items():
        name = key.lower().replace("-", "_")
        require(not isinstance(value, dict), f"[{key}] is a table, but a policy has none; remove that line")
        if name not in kinds:
            raise unknown("the rule", key, kinds)
        require(name not in rules, f"{name} is given twice; remove one")
        listed = get_origin(kinds[name]) is tuple
        require(value != [] or name != "columns", "columns is empty; list the columns, or remove the rule")
        try:
            rules[name] = msgspec.convert([value] if listed and isinstance(value, str) else value, kinds[name])
        except msgspec.ValidationError as error:
            raise ConfigError(f"{key} is {value!r}; write it as in {_example(name)}") from error
    return rules


def _example(name: str) -> str:
    """The line of the template with this rule."""
    lines = (line.removeprefix("# ").partition("  #")[0].strip() for line in TEMPLATE.splitlines())
    found = next(line for line in lines if line.startswith(f"{name} = "))
    return f'{found} or "noise"' if name == "require" else found
