"""The pages are true: commands are accepted, links and anchors exist, tables are those of the code, programs run."""

from __future__ import annotations

import itertools
import re
import shlex
import tomllib
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pfl import MemoryNetwork, Node, prepare, simulate
from p2pfl.app.commands.client import ClientOptions
from p2pfl.app.commands.main import main
from p2pfl.app.commands.simulate import SimulateOptions
from p2pfl.app.commands.tune_options import TuneOptions
from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import from_mapping
from p2pfl.app.course.options import parse, parse_options
from p2pfl.app.host.options import host_command
from p2pfl.app.host.service.process import SiteOptions
from p2pfl.app.host.site_data import terms_of
from p2pfl.app.simulation.run import Outcome
from p2pfl.app.site.policy_file import read_policy
from p2pfl.app.site.rules import SiteFacts, breaches
from tests.reference import described, written

ROOT = Path(__file__).parents[1]
FOLDERS = (".", "docs", "examples", "examples/compare", "examples/deploy", "topologies")
PAGES = sorted(path for folder in FOLDERS for path in (ROOT / folder).glob("*.md"))


def commands() -> list[str]:
    """Indented lines and words in code type that are whole command lines, without their comments."""
    text = "\n".join(page.read_text("utf-8") for page in PAGES)
    indented = re.findall(r"^    ((?:p2pfl|python -m p2pfl\.node) .*?)(?:\s+#.*)?$", text, re.MULTILINE)
    inline = re.findall(r"`((?:p2pfl|python -m p2pfl\.node) [^`]*\s[^`]*)`", text)
    return list(dict.fromkeys((*indented, *inline)))


def options(arguments: list[str]) -> list[str]:
    """Without the course file or the invitation, which `p2pfl host` and `p2pfl join` read themselves."""
    return list(itertools.dropwhile(lambda each: not each.startswith("--"), arguments))


EXAMPLE = "examples/digits.toml"  # stands for the files that the README makes up
PARSERS: dict[str, Callable[[list[str]], object]] = {
    "simulate": lambda arguments: parse_options(SimulateOptions, arguments, "p2pfl simulate"),
    "tune": lambda arguments: parse_options(TuneOptions, arguments, "p2pfl tune"),
    "node": host_command,
    "host": lambda arguments: host_command(["--course", EXAMPLE, "--listen", ":1", *options(arguments)]),
    "join": lambda arguments: host_command(["--peers", ":1", *options(arguments)]),
    "client": lambda arguments: parse(ClientOptions, arguments, "p2pfl client"),
}


@pytest.mark.parametrize("line", commands())
def test_a_command_line_is_taken(
    line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(ROOT)
    line = re.sub(r"(?<= )(course\.toml|c\.toml|runs/\S+(?= --resume))", EXAMPLE, line)
    name, *arguments = shlex.split(line.replace("python -m p2pfl.node", "p2pfl node"))[1:]
    if name in ("topology", "data", "check"):
        assert main([name, *(str(tmp_path / each) if each.endswith(".svg") else each for each in arguments)]) == 0
    elif name in PARSERS and "--help" not in arguments:
        PARSERS[name](arguments)
    else:
        file = [EXAMPLE] if name in ("simulate", "tune") else []
        with pytest.raises(SystemExit) as end:
            main([name, *file, "--help"])
        assert not end.value.code
        told = capsys.readouterr().out
        assert all(each in told for each in arguments if each.startswith("--"))


def anchors(page: Path) -> set[str]:
    """The headings of a page, as links name them."""
    headings = re.findall(r"^#+ (.+)$", page.read_text("utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    for target in re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.read_text("utf-8")):
        path, _, anchor = target.partition("#")
        there = page.parent / path if path else page
        assert there.exists(), target
        assert not anchor or anchor in anchors(there), target


def test_every_page_is_listed_in_the_readme() -> None:
    linked = set(re.findall(r"\]\((docs/[\w-]+\.md)\)", (ROOT / "README.md").read_text("utf-8")))
    assert linked == {f"docs/{page.name}" for page in (ROOT / "docs").glob("*.md")}


def test_the_readme_stays_short() -> None:
    assert len((ROOT / "README.md").read_text("utf-8").splitlines()) <= 100


@pytest.mark.parametrize("page", sorted((ROOT / "docs").glob("*.md")), ids=lambda page: page.name)
def test_reference_tables_are_current(page: Path) -> None:
    text = page.read_text("utf-8")
    assert written(text) == text, "run python -m tests.reference"


def test_every_algorithm_is_described() -> None:
    kinds = ("server", "personal", "gossip", "vertical")
    rows = [row for kind in kinds for row in re.findall(r"^\| `([\w-]+)` \| [^ |]", described(kind), re.MULTILINE)]
    assert sorted(rows) == sorted(ALGORITHMS)


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text("utf-8"), re.DOTALL)


@pytest.mark.parametrize("page", ["README.md", "docs/models.md", "docs/slow-links.md", "docs/threats.md"])
def test_course_files_on_the_pages_are_accepted(page: str) -> None:
    found = blocks(page, "toml")
    assert found
    for text in found:
        tables = tomllib.loads(text)
        from_mapping({**tables, "course": {"name": "fedavg", **tables.get("course", {})}})


async def test_the_study_in_extending_gives_both_means(capsys: pytest.CaptureFixture[str]) -> None:
    program = blocks("docs/extending.md", "python")[0]
    names: dict[str, Any] = {"__name__": "study"}
    exec(compile(program, "extending.md", "exec", dont_inherit=True), names)
    network = MemoryNetwork()
    async with AsyncExitStack() as nodes:
        for name, ages in (("north", [30.0, 50.0]), ("south", [60.0])):
            clinic = names["Clinic"]({"age": ages})
            await nodes.enter_async_context(Node(clinic, transport=network.transport(name), name=name, listen=name))
        peers = ["memory:north", "memory:south"]
        study = Node(names["Study"](), transport=network.transport("study"), peers=peers)
        await nodes.enter_async_context(study)
        await study.run()
    assert sorted(capsys.readouterr().out.splitlines()) == ["north 40.0", "south 60.0"]


def test_the_rule_and_the_sampler_in_extending_work(tmp_path: Path) -> None:
    """Without the two largest and the two smallest of five updates, the median is left."""
    (file := tmp_path / "mine.py").write_text("\n".join(blocks("docs/extending.md", "python")[1:]))

    def played(rule: str) -> Outcome:
        course = {"name": "fedavg", "rounds": 3, "fraction": 0.5, "sampler": f"{file}:longest_ago"}
        return simulate(prepare(from_mapping({"course": {**course, "robust": {"rule": rule}}, "topology": {"n": 11}})))

    assert played(f"{file}:cautious").params.equal(played("median").params)


def test_the_simulation_from_python_tells_its_accuracy(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(ROOT)
    [program] = blocks("docs/simulation.md", "python")
    exec(compile(program, "simulation.md", "exec", dont_inherit=True), {})
    assert float(capsys.readouterr().out) > 0.9


def test_the_course_on_the_page_of_policies_keeps_the_policy_there(tmp_path: Path) -> None:
    policy, course = blocks("docs/policy.md", "toml")
    (tmp_path / "policy.toml").write_text(policy)
    options = SiteOptions(**read_policy(tmp_path / "policy.toml"))
    assert options.require and not breaches(options, terms_of(from_mapping(tomllib.loads(course))), SiteFacts())
