"""The generated tables of the pages.

A page marks the place of a table with `<!-- table: NAME -->` and `<!-- end -->`. What stands between them is replaced.
"""

import ast
import re
import typing
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from functools import partial
from importlib import import_module
from itertools import pairwise
from typing import Any

from msgspec import Struct

from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.course.config import Config
from p2pfl.course.policy import exposure
from p2pfl.course.policy.disclosures import DISCLOSURES, Disclosure
from p2pfl.course.policy.exposure import DECLARED, RowExposure
from p2pfl.course.policy.terms import Terms
from p2pfl.course.shape import FLOWER
from p2pfl.host.monitoring.status import NodeStatus
from p2pfl.host.monitoring.words import as_sentence
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.sim.profiles import PROFILES
from p2pfl.terminal.options import docstrings
from tests.reference.api import api
from tests.reference.commands import commands
from tests.reference.compatibility import compatibility_table, excluded_algorithms, pairs_grid
from tests.reference.fields import BLOCK, ROOT, cell, kind_of, options, titled
from tests.reference.own_code import own_code_table

OTHER_PARTS = {
    "`cox` with a common baseline": exposure.COMMON_BASELINE,
    "a method of one's own on tables": exposure.UNKNOWN,
    "the preparation of the data": exposure._PREPARATION,
    "`metrics.pooled`": exposure._VERDICT,
    "`metrics.pooled` among peers, without secure aggregation": exposure._PEERS_VERDICT,
    "`partition.edges`": exposure._NEIGHBOUR_SUMS,
}
"""The declarations that belong to no method of the catalogue, by their names in the manual."""


def additions(kind: str) -> str:
    """The options that algorithms in a folder of p2pfl/algorithms add, or give another default."""
    common = {option.row for base in (FedAvgSettings, MixingSettings) for option in options(base)}
    lines = ["| algorithm | option | type | default | meaning |", "|---|---|---|---|---|"]
    for name, algorithm in ALGORITHMS.items():
        if CATALOGUE[name].kind == kind:
            rows = [option.row for option in options(algorithm.settings) if option.name != "name"]
            lines += [f"| `{name}` {row}" for row in rows if row not in common]
    return "\n".join(lines)


def described(kind: str) -> str:
    """The algorithms in a folder of p2pfl/algorithms/, with the text below the declaration of each."""
    lines = ["| name | what it does, and when it helps |", "|---|---|"]
    for name, entry in CATALOGUE.items():
        if entry.kind == kind:
            declared = _documented((ROOT / f"{entry.path.replace('.', '/')}.py").read_text("utf-8"))
            text = re.sub(r"(https:\S+)", r"[Paper](\1)", declared[name.upper().replace("-", "_")])
            lines.append(f"| `{name}` | {text} |")
    return "\n".join(lines)


def deviations() -> str:
    """Where algorithms differ from their papers, as the docstrings of their modules say."""
    lines = ["| algorithm | deviations |", "|---|---|"]
    homes = {name: entry.path for name, entry in CATALOGUE.items()}
    for module in dict.fromkeys(homes.values()):
        text = import_module(module).__doc__ or ""
        if found := re.search(r"\bDeviations?:\s(.*?)(\n\n|\Z)", text, re.DOTALL):
            names = ", ".join(f"`{name}`" for name, home in homes.items() if home == module)
            told = re.sub(r"^(a|[a-z]{2,})(?= )", lambda word: word[0].capitalize(), cell(found[1]))
            lines.append(f"| {names} | {told} |")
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
    for kind in ("server", "personal", "gossip", "vertical", "tables"):
        found |= {f"{kind} algorithms": partial(described, kind), f"{kind} options": partial(additions, kind)}
    found["course with a server"] = lambda: titled(each for each in options(FedAvgSettings) if each.name != "name")
    found["what goes together"] = lambda: compatibility_table(ALGORITHMS.values())
    found |= {"pairs": pairs_grid, "features by algorithm": lambda: excluded_algorithms(ALGORITHMS.values())}
    found["course without a server"] = lambda: titled(each for each in options(MixingSettings) if each.name != "name")
    found |= {"api": api, "commands": commands, "deviations": deviations, "profiles": profiles, "status": status}
    return found | {
        "own code": own_code_table,
        "policy": policy_rules,
        "what leaves": what_leaves,
        "what else leaves": what_else_leaves,
        "single rows": single_rows,
    }


def profiles() -> str:
    """The values that each world profile sets."""
    columns = [
        {f"{table}.{name}": f"{value:,}" for table, values in profile.items() for name, value in values.items()}
        for profile in PROFILES.values()
    ]
    lines = [f"| option | {' | '.join(f'`{name}`' for name in PROFILES)} |", "|---|" + "---:|" * len(columns)]
    for name in sorted({name for column in columns for name in column}):
        lines.append(f"| `{name}` | {' | '.join(column.get(name, '') for column in columns)} |")
    return "\n".join(lines)


def status() -> str:
    """The JSON objects of a status, the outermost one first."""
    objects, sections = [NodeStatus], []

    def kind(hint: Any) -> str:
        origin, parts = typing.get_origin(hint), typing.get_args(hint)
        if origin is None and issubclass(hint, Struct):
            objects.extend({hint} - set(objects))
            return f"[{hint.__name__}](#{hint.__name__.lower()})"
        if origin is None:
            return "null" if hint is type(None) else kind_of(hint)
        if origin is typing.Literal:
            return ", ".join(f"`{each}`" for each in parts)
        if origin in (list, tuple):
            return f"list of {kind(parts[0])}"
        return " or ".join(map(kind, parts))

    for each in objects:  # grows while it is read
        texts = docstrings(each)
        rows = [
            f"| `{name}` | {kind(hint)} | {cell(texts.get(name, ''))} |"
            for name, hint in typing.get_type_hints(each).items()
        ]
        head = [f"### {each.__name__}", "", cell(each.__doc__ or ""), "", "| field | type | meaning |", "|---|---|---|"]
        sections.append("\n".join([*head, *rows]))
    return "\n\n".join(sections)


def policy_rules() -> str:
    """The rules of a site's policy."""
    return "\n".join(["| rule | meaning |", "|---|---|", *(f"| `{k}` | {v} |" for k, v in docstrings(Policy).items())])


def single_rows() -> str:
    """The declarations of all methods, and of the other parts of a course."""
    names: dict[RowExposure, list[str]] = {}
    for name, each in DECLARED.items():
        names.setdefault(each, []).append(f"`{name}`")
    rows = [(", ".join(own), each) for each, own in names.items()] + [*OTHER_PARTS.items()]
    lines = (f"| {name} | {each.by} | {as_sentence(each.sentence)} |" for name, each in rows)
    return "\n".join(["| Method | By | What shows |", "|---|---|---|", *lines])


def _terms(tables: dict[str, Any]) -> Terms:
    """The terms of a course as a site gets it: with the defaults of its algorithm, on which some rows depend."""
    course = tables["course"]
    known = ALGORITHMS.get(course["name"])
    defaults = {each.name: each.default for each in fields(known.settings)} if known else {}
    return Terms({**tables, "course": defaults | course})


def _protections() -> dict[str, Terms]:
    """A course for each protection, in which sites have their own files."""
    noise = {"epsilon": 1.0}
    elected = {"coordinator": "elect", "server_trains": True, "evaluate": "server", "keep": "best"}
    courses = {
        "plain": {"course": {"name": "fedavg", "evaluate": "both", "coordinator": "elect"}},
        "plain gossip": {"course": {"name": "dpsgd", "signed": True}},
        "masked sum": {"course": {"name": "fedavg", "privacy": "secagg"}},
        'masked sum, elected, `keep = "best"`': {"course": {"name": "fedavg", "privacy": "secagg", **elected}},
        "`secagg-hood`": {"course": {"name": "dpsgd", "privacy": "secagg-hood"}},
        "`cdp`, `ldp`": {"course": {"name": "fedavg"}, "privacy": {"mode": "ldp", **noise}},
        "`ddp`": {"course": {"name": "fedavg", "privacy": "secagg"}, "privacy": {"mode": "ddp", **noise}},
        "DP-SGD": {"course": {"name": "fedavg"}, "privacy": {"mode": "ldp", "unit": "example", **noise}},
        "gossip with noise": {"course": {"name": "dpsgd", "signed": True}, "privacy": {"mode": "decor", **noise}},
        "vertical": {"course": {"name": "vertical-boost"}, "partition": {"scheme": "columns"}},
        'vertical, `send = "bins"`': {"course": {"name": "vertical-boost", "send": "bins"}},
        "`vertical-statistics`": {"course": {"name": "vertical-statistics"}, "partition": {"scheme": "columns"}},
        "tables": {"course": {"name": "statistics", "privacy": "masked"}},
        "tables with noise": {
            "course": {"name": "boost", "privacy": "masked"},
            "privacy": {"mode": "ddp", "unit": "example", **noise},
        },
    }
    own = {"partition": {"scheme": "own"}, "data": {"prepare": "together"}, "metrics": {"pooled": True}}
    return {name: _terms({**own, **tables}) for name, tables in courses.items()}


def _special_courses() -> dict[str, Terms]:
    """A course for each algorithm or setting that sends something of its own."""
    courses = {
        "secure aggregation, if clients evaluate": {"name": "fedavg", "privacy": "secagg", "evaluate": "both"},
        "`hierarchical` with secure aggregation": {"name": "hierarchical", "privacy": "secagg"},
        "`course.hosts_may_set`": {"name": "fedavg", "hosts_may_set": ["lr"]},
        '`course.ask = ["examples", "speed"]`': {"name": "fedavg", "ask": ["examples", "speed"]},
        'gossip without masks, with `course.weights = "examples"`': {"name": "dpsgd", "weights": "examples"},
        "`fedgc`, with the default of `course.projections`": {"name": "fedgc"},
        "`atc` with `course.contrast`": {"name": "atc", "contrast": 1.0},
        "`fedsage`": {"name": "fedsage"},
        "`statistics` with `course.sites`": {"name": "statistics", "sites": True},
        "`glm` with `course.site_intercepts`": {"name": "glm", "site_intercepts": True},
        "`glm` or `cox` with `course.by_site`": {"name": "glm", "by_site": True},
        "a whole Flower app": {"name": FLOWER},
    }
    graph = _terms({"course": {"name": "fedavg"}, "partition": {"scheme": "own", "edges": "sums"}})
    return {name: _terms({"course": course}) for name, course in courses.items()} | {"`partition.edges`": graph}


def _what(disclosure: Disclosure) -> str:
    senders = {"first": " (a describing site)", "hub": " (the hub)", "server": " (a server or a peer)"}
    return disclosure.what + senders.get(disclosure.sender, "")


def what_leaves() -> str:
    """The data that leave a site besides updates, under each protection."""
    courses = _protections()
    lines = [f"| What | To | {' | '.join(courses)} |", "|---" * (len(courses) + 2) + "|"]
    for each in DISCLOSURES:
        if any(forms := [each.how(terms) for terms in courses.values()]):
            to = each.to.format(receiver="the server, or the neighbours")
            lines.append(f"| {_what(each)} | {to} | {' | '.join(form or 'no' for form in forms)} |")
    return "\n".join(lines)


def what_else_leaves() -> str:
    """The data that only some algorithms and settings send."""
    usual = _protections().values()
    special = [each for each in DISCLOSURES if not any(map(each.how, usual))]
    lines = ["| With | What | To | Sent |", "|---|---|---|---|"]
    for name, terms in _special_courses().items():
        for each in special:
            if form := each.how(terms):
                lines.append(f"| {name} | {_what(each)} | {each.to.format(receiver='the server')} | {form} |")
    return "\n".join(lines)


def written(page: str) -> str:
    """A page with its tables as the code has them now."""
    fill = tables()
    return BLOCK.sub(lambda found: f"{found[1]}\n{fill[found[2]]()}\n\n{found[3]}", page)
