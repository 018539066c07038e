"""Writes the reference tables of the pages from the code: `python -m tests.reference`.

A page marks the place of a table with `<!-- table: NAME -->` and `<!-- end -->`. What stands between them is replaced.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
import typing
from collections.abc import Callable, Iterable, Iterator
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from p2pfl.app.course.catalogue import ALGORITHMS, MODULES
from p2pfl.app.course.config import Config
from p2pfl.app.site.disclosures import DISCLOSURES
from p2pfl.app.site.terms import Terms
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.compatibility import compatibility_table
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.topology.file import toml_value

ROOT = Path(__file__).parents[1]
PAGES = ROOT / "docs"
_BLOCK = re.compile(r"(<!-- table: ([\w -]+?) -->\n).*?(<!-- end -->)", re.DOTALL)
_TYPES = {bool: "true or false", int: "integer", float: "number", str: "text"}


@dataclass(frozen=True, slots=True)
class Option:
    """One field of a table of the course file."""

    name: str
    kind: str
    default: str
    meaning: str

    @property
    def row(self) -> str:
        return f"| `{self.name}` | {self.kind} | {self.default} | {self.meaning} |"


def documents(settings: type) -> dict[str, str]:
    """The docstring of each field, by its name. A subclass inherits those that it does not replace."""
    found: dict[str, str] = {}
    for owner in reversed(settings.__mro__[:-1]):
        if not is_dataclass(owner):
            continue
        [body] = ast.parse(textwrap.dedent(inspect.getsource(owner))).body
        assert isinstance(body, ast.ClassDef)
        for statement, following in zip(body.body, body.body[1:], strict=False):
            if not (isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name)):
                continue
            if isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant):
                found[statement.target.id] = " ".join(str(following.value.value).split())
    return found


def options(settings: type, prefix: str = "") -> Iterator[Option]:
    """All fields of a settings class, and those of the tables in it."""
    kinds, texts = typing.get_type_hints(settings), documents(settings)
    for each in fields(settings):
        if each.name in ("name", "text") and settings in (Config, type(Config)):
            continue
        if is_dataclass(kinds[each.name]):
            yield from options(typing.cast("type", kinds[each.name]), f"{prefix}{each.name}.")
        else:
            meaning = texts.get(each.name, "").replace("|", "\\|")
            yield Option(prefix + each.name, _kind(kinds[each.name]), _default(each), meaning)


def _kind(hint: Any) -> str:
    """The type of a field in words.

    >>> _kind(float), _kind(tuple[str, ...]), _kind(dict[str, int])
    ('number', 'list', 'table')
    """
    if hint in _TYPES:
        return _TYPES[hint]
    plain = typing.get_origin(hint)
    if plain in (tuple, dict):
        return "list" if plain is tuple else "table"
    return " or ".join(dict.fromkeys(_TYPES.get(each, "text") for each in typing.get_args(hint)))


def _default(field: Field[Any]) -> str:
    value = field.default if field.default is not MISSING else typing.cast("Any", field.default_factory)()
    return f"`{toml_value(value)}`"


def titled(rows: Iterable[Option]) -> str:
    """The rows as a table."""
    return "\n".join(["| option | type | default | meaning |", "|---|---|---|---|", *(option.row for option in rows)])


def additions(kind: str) -> str:
    """The options that algorithms in a folder of p2pfl/algorithms add, or give another default."""
    common = {option.row for base in (FedAvgSettings, MixingSettings) for option in options(base)}
    lines = ["| algorithm | option | type | default | meaning |", "|---|---|---|---|---|"]
    for name, algorithm in ALGORITHMS.items():
        if MODULES[name].startswith(f"{kind}."):
            rows = [option.row for option in options(algorithm.settings) if option.name != "name"]
            lines += [f"| `{name}` {row}" for row in rows if row not in common]
    return "\n".join(lines)


def described(kind: str) -> str:
    """The algorithms in a folder of p2pfl/algorithms/, with the text below the declaration of each."""
    lines = ["| name | what it does, and when it helps |", "|---|---|"]
    for name, module in MODULES.items():
        folder, _, file = module.partition(".")
        if folder == kind:
            declared = _documented((ROOT / "p2pfl" / "algorithms" / folder / f"{file}.py").read_text("utf-8"))
            text = re.sub(r"(https:\S+)", r"[Paper](\1)", declared[name.upper().replace("-", "_")])
            lines.append(f"| `{name}` | {text} |")
    return "\n".join(lines)


def _documented(source: str) -> dict[str, str]:
    """The constants of a module that have a docstring, with it."""
    found = {}
    for statement, following in pairwise(ast.parse(source).body):
        match statement, following:
            case ast.Assign(targets=[ast.Name(name)]), ast.Expr(ast.Constant(str(text))):
                found[name] = " ".join(text.split())
    return found


def tables() -> dict[str, Callable[[], str]]:
    """The tables of the pages, by name."""
    kinds = typing.get_type_hints(Config)
    found: dict[str, Callable[[], str]] = {
        name: lambda name=name: titled(options(kinds[name])) for name in kinds if is_dataclass(kinds[name])
    }
    for kind in ("server", "personal", "gossip", "vertical"):
        found |= {f"{kind} algorithms": partial(described, kind), f"{kind} options": partial(additions, kind)}
    found["course with a server"] = lambda: titled(each for each in options(FedAvgSettings) if each.name != "name")
    found["what goes together"] = lambda: compatibility_table(ALGORITHMS.values())
    found["course without a server"] = lambda: titled(each for each in options(MixingSettings) if each.name != "name")
    return found | {"policy": policy_rules, "what leaves": what_leaves}


def policy_rules() -> str:
    """The rules of a site's policy."""
    return "\n".join(["| rule | meaning |", "|---|---|", *(f"| `{k}` | {v} |" for k, v in documents(Policy).items())])


def what_leaves() -> str:
    """Everything that leaves a site besides updates, under each protection."""
    noise = {"epsilon": 1.0}
    courses = {
        "plain": {"course": {"name": "fedavg", "evaluate": "both", "coordinator": "elect"}},
        "plain gossip": {"course": {"name": "dpsgd", "signed": True}},
        "secure sum": {"course": {"name": "fedavg", "privacy": "secagg"}},
        "`secagg-hood`": {"course": {"name": "dpsgd", "privacy": "secagg-hood"}},
        "`cdp`, `ldp`, `ddp`": {"course": {"name": "fedavg"}, "privacy": {"mode": "ldp", **noise}},
        "gossip with noise": {"course": {"name": "dpsgd", "signed": True}, "privacy": {"mode": "decor", **noise}},
        "vertical": {"course": {"name": "vertical-boost"}, "partition": {"scheme": "columns"}},
    }
    senders = {"first": " (the describing site)", "hub": " (the hub)", "server": " (a server or a peer)"}
    lines = [f"| What | To | {' | '.join(courses)} |", "|---" * (len(courses) + 2) + "|"]
    for each in DISCLOSURES:
        forms = [each.how(Terms({"partition": {"scheme": "own"}, **tables})) or "no" for tables in courses.values()]
        to = each.to.format(receiver="the server, or the neighbours")
        lines.append(f"| {each.what}{senders.get(each.sender, '')} | {to} | {' | '.join(forms)} |")
    return "\n".join(lines)


def written(page: str) -> str:
    """A page with its tables as the code has them now."""
    fill = tables()
    return _BLOCK.sub(lambda found: f"{found[1]}\n{fill[found[2]]()}\n\n{found[3]}", page)


def main() -> None:
    """Write the tables of all pages."""
    for page in sorted(PAGES.glob("*.md")):
        text = page.read_text(encoding="utf-8")
        if (new := written(text)) != text:
            page.write_text(new, encoding="utf-8")
            print(f"{page.relative_to(ROOT)} is written anew")


if __name__ == "__main__":
    main()
