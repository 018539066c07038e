"""The pages are true: commands are accepted, links and anchors exist, tables are those of the code, programs run."""

import ast
import itertools
import re
import shlex
import tomllib
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path

import pytest

from p2pfl import prepare, simulate
from p2pfl.cli.audit import AuditOptions
from p2pfl.cli.client import ClientOptions
from p2pfl.cli.main import main
from p2pfl.cli.simulate import SimulateOptions
from p2pfl.cli.tune_options import TuneOptions
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.node_process.process_options import SiteOptions
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.options import parse_options
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.course.simulation.run import Outcome
from p2pfl.privacy.policy_reader import read_policy
from p2pfl.script.course_backend.options import with_course_settings
from p2pfl.script.course_backend.serving.coordinator import CoordinatorOptions
from p2pfl.terminal.parser import parse
from tests.reference.commands import NAMES, declared
from tests.reference.fields import BLOCK
from tests.reference.pages import described, written

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
FOLDERS = (".", "examples", "examples/compare", "examples/deploy", "tests/benchmarks", "topologies")
DOCS = sorted((ROOT / "docs").rglob("*.md"))
PAGES = [*sorted(path for folder in FOLDERS for path in (ROOT / folder).glob("*.md")), *DOCS]
CHANGELOG = ROOT / "CHANGELOG.md"
BESIDE_DOCS = ("README.md", "PROTOCOL.md", "tests/benchmarks/README.md", "topologies/README.md")
MANUAL = [*(ROOT / name for name in BESIDE_DOCS), CHANGELOG, *DOCS]


def commands() -> list[str]:
    """Indented lines and words in code type that are whole command lines, without their comments."""
    # test_gossip_page.py runs the commands of that page, with the files that the page has the reader write.
    text = "\n".join(page.read_text("utf-8") for page in PAGES if page.name != "gossip.md")
    indented = re.findall(r"^    ((?:p2pfl|python -m p2pfl\.node) .*?)(?:\s+#.*)?$", text, re.MULTILINE)
    inline = re.findall(r"`((?:p2pfl|python -m p2pfl\.node) [^`]*\s[^`]*)`", text)
    return list(dict.fromkeys((*indented, *inline)))


def options(arguments: list[str]) -> list[str]:
    """Without the course file or the invitation, which `p2pfl host` and `p2pfl join` read themselves."""
    return list(itertools.dropwhile(lambda each: not each.startswith("--"), arguments))


EXAMPLE = "examples/digits.toml"  # stands for the files that the README makes up
AS_HUB = ("--course", EXAMPLE, "--listen", ":1", "--network-key", "network.key")
PARSERS: dict[str, Callable[[list[str]], object]] = {
    "simulate": lambda arguments: parse_options(SimulateOptions, arguments, "p2pfl simulate"),
    "tune": lambda arguments: parse_options(TuneOptions, arguments, "p2pfl tune"),
    "audit": lambda arguments: parse_options(AuditOptions, arguments, "p2pfl audit"),
    "node": host_command,
    "host": lambda arguments: host_command([*AS_HUB, *options(arguments)]),
    "join": lambda arguments: host_command(["--peers", ":1", *options(arguments)]),
    "client": lambda arguments: parse(ClientOptions, arguments, "p2pfl client"),
    "flower": lambda arguments: parse(declared(f"flower {arguments[0]}")[1], options(arguments), "p2pfl flower"),
}


@pytest.mark.parametrize("line", commands())
def test_a_command_line_is_taken(
    line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(ROOT)
    is_of_script = "--course job.toml" in line  # the pages give that name to the course of a script
    line = re.sub(r"(?<= )(course\.toml|job\.toml|c\.toml|runs/\S+(?= --resume))", EXAMPLE, line)
    name, *arguments = shlex.split(line.replace("python -m p2pfl.node", "p2pfl node"))[1:]
    if name in ("topology", "data", "check"):
        assert main([name, *(str(tmp_path / each) if each.endswith(".svg") else each for each in arguments)]) == 0
    elif name in ("simulate", "node") and arguments[0].endswith(".py") and "--help" not in arguments:
        with_course_settings(declared(f"{name} SCRIPT.py")[1], arguments, f"p2pfl {name}")
    elif name == "node" and is_of_script:
        with_course_settings(CoordinatorOptions, arguments, "python -m p2pfl.node")
    elif name in PARSERS and "--help" not in arguments:
        PARSERS[name](arguments)
    else:
        file = [EXAMPLE] if name in ("simulate", "tune") else []
        with pytest.raises(SystemExit) as end:
            main([name, *file, "--help", "all"])
        assert not end.value.code
        told = capsys.readouterr().out
        own = itertools.takewhile(lambda each: each != "--", arguments)  # the rest is for a script
        assert all(each in told for each in own if each.startswith("--"))


def anchors(page: Path) -> set[str]:
    """The headings of a page, as links name them."""
    headings = re.findall(r"^#+ (.+)$", page.read_text("utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def none_of(failures: Iterable[str]) -> None:
    """Fail with a line for each failure."""
    if found := list(failures):
        pytest.fail("\n".join(found), pytrace=False)


def links(page: Path) -> list[str]:
    return re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.read_text("utf-8"))


def test_links_lead_somewhere() -> None:
    def broken(page: Path, target: str) -> bool:
        path, _, anchor = target.partition("#")
        there = page.parent / path if path else page
        return not there.exists() or bool(anchor and anchor not in anchors(there))

    none_of(f"{page.relative_to(ROOT)}: {target}" for page in PAGES for target in links(page) if broken(page, target))


@cache
def decorators(path: Path) -> dict[str, str]:
    """The decorators of each function of a test module, by the function's name."""
    body = ast.parse(path.read_text("utf-8")).body if path.exists() and path.name.startswith("test_") else []
    functions = [node for node in body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    return {node.name: " ".join(map(ast.unparse, node.decorator_list)) for node in functions}


def test_every_test_that_a_comment_names_exists_and_runs() -> None:
    def runs(page: Path, path: str, name: str) -> bool:
        excuses = "xfail" if page.name == "faults.md" else "xfail|skip"  # not every system can cause every fault
        found = decorators(ROOT / path).get(name)
        return name.startswith("test_") and found is not None and not re.search(excuses, found)

    test = re.compile(r"(tests/[\w/]+\.py)::(\w+)")
    named = [(page, *each) for page in PAGES for each in test.findall(page.read_text("utf-8"))]
    assert len(named) > 200
    none_of(f"{page.name}: {path}::{name}" for page, path, name in named if not runs(page, path, name))


def test_every_page_is_in_the_index() -> None:
    index = ROOT / "docs/README.md"
    linked = {index.parent / target for target in links(index)}
    none_of(page.name for page in DOCS if page not in {*linked, index})


def hand_written(page: Path) -> str:
    """A page without generated tables and comments. The table of topologies quotes their files."""
    text = re.sub(r"<!--.*?-->", "", BLOCK.sub("", page.read_text("utf-8")))
    return re.sub(r"\| file \| what for \|.*?\n\n", "", text, flags=re.DOTALL)


REPLACED = {
    r"coordinators?": "server, or leader",
    r"first\s+(machine|node|host)|registrars?": "hub",
    r"guests?": "site, or active party",
    r"(?<!state )machines?(?! learning)": "host",
    r"stations?|players?": "node",
    r"figures": "metrics",
    r"play(s|ed|ing)?": "run",
    r"skewed": "non-IID",
    r"secure sums?": "masked sum, or secure aggregation",
    r"elected servers?": "leader",
    r"elected courses?": "course among peers",
    r"common (weights|state|models?)": "the global model, or global weights",
    r"(narrow|short) words?": "quantization",
    r"words? of \d+ bits": "32-bit integers, or fixed-point encoding",
    r"round(s|ed|ing) at random|dither\w*": "stochastic rounding",
    r"trees? of (tensors|arrays|numbers)": "pytree",
    r"(?<!in the )last places?": "unit in the last place (ULP)",
    r"(noise|epsilon) for each record": "record-level differential privacy",
    r"noise for whole sites": "client-level differential privacy",
    r"stays? at home": "is not sent",
    r"(?<!by )(?<!outliers )accidents?": "outlier, or diverged update",  # a benchmark has that argument
    r"(slow|late) members": "stragglers",
    r"personal layers?": "personalized layers",
    r"personalis\w+|quantis\w+": "personalization, or quantization",
    r"name a seat": "say which node's model to load",
}
"""Older words, and the words of the glossary that replace them."""


def test_pages_use_the_words_of_the_glossary() -> None:
    """Code keeps its spelling: names in code type, and keys such as `course.coordinator` in examples."""
    texts = {page: re.sub(r"`[^`\n]+`", "", hand_written(page)) for page in MANUAL if page.name != "glossary.md"}
    none_of(
        f"{page.relative_to(ROOT)}: write {word!r} for {found[0]!r}"
        for page, text in texts.items()
        for older, word in REPLACED.items()
        for found in re.finditer(rf"(?<![\w.])(?<!\[\[)({older})\b(?! =)", text, re.IGNORECASE)
    )


def test_the_guides_for_scripts_say_site() -> None:
    """The glossary keeps "member" for the pages on protocols."""
    guides = "rounds curves local-state outliers preemption trainers several-gpus topologies consortium group hosts"
    pages = [ROOT / "docs/how-to" / f"{name}.md" for name in guides.split()]
    pages += [ROOT / "docs/explanation" / f"{name}.md" for name in ("group-secrets", "waiting")]
    prose = {page: re.sub(r"```.*?```|`[^`\n]+`", "", hand_written(page), flags=re.DOTALL) for page in pages}
    none_of(f"{page.name}: write 'site'" for page, text in prose.items() if re.search(r"\b[Mm]embers?\b", text))


def test_no_page_sends_a_user_to_a_source_file() -> None:
    """Only the pages for those who change p2pfl name files of the package."""
    package = r"(?<![\w./])(\.\./)?p2pfl/(?![\w/]*[A-Z-]+LICENSE)[\w/.]+"
    tests = r"\]\((\.\./)*tests/(?!benchmarks/README\.md)[\w/.]+"
    source = re.compile(f"{package}|{tests}")
    none_of(
        f"{page.relative_to(ROOT)}: {found[0]}"
        for page in MANUAL
        if page.name not in ("architecture.md", "design.md")
        for found in source.finditer(hand_written(page))
    )


def test_each_release_in_the_changelog_has_a_date() -> None:
    text = CHANGELOG.read_text("utf-8")
    releases = re.findall(r"^## (\S+) \(\d{4}-\d\d-\d\d\)$", text, re.MULTILINE)
    assert len(releases) == text.count("\n## ") - text.partition("\n## ")[2].startswith("Unreleased\n")
    versions = [tuple(map(int, version.split("."))) for version in releases]
    assert versions == sorted(set(versions), reverse=True)


@pytest.mark.smoke
def test_the_changelog_begins_with_gains_and_then_says_what_to_type() -> None:
    title, _, text = CHANGELOG.read_text("utf-8").split("\n## ")[1].partition("\n")
    gains = text.partition("### ")[0].strip().splitlines()
    parts = re.findall(r"^### (.+)", text, re.MULTILINE)
    expected = ["What to type differently", "Changed results", "Other changes"]
    assert all(line.startswith("- ") for line in gains)
    if title == "Unreleased":  # It is still growing, so it may lack lines and parts.
        assert len(gains) <= 5
        assert parts == [part for part in expected if part in parts]
    else:
        assert len(gains) == 5
        assert parts == expected
    if expected[0] in parts:
        assert re.search(rf"### {expected[0]}\n\n\| If you \| then \|\n\|---\|---\|\n(\| .+ \| .+ \|\n)+\n", text)


def test_reference_tables_are_current() -> None:
    texts = {page.name: page.read_text("utf-8") for page in DOCS}
    none_of(f"{name} is stale; run python -m tests.reference" for name, text in texts.items() if written(text) != text)


def test_the_commands_page_has_every_command() -> None:
    listed = (ROOT / "docs/reference/commands.md").read_text("utf-8")
    assert re.findall(r"^## p2pfl (.+)", listed, re.MULTILINE) == NAMES


def test_every_algorithm_is_described() -> None:
    kinds = ("server", "personal", "gossip", "vertical", "tables")
    rows = [row for kind in kinds for row in re.findall(r"^\| `([\w-]+)` \| [^ |]", described(kind), re.MULTILINE)]
    assert sorted(rows) == sorted(ALGORITHMS)


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text("utf-8"), re.DOTALL)


@pytest.mark.parametrize(
    "page",
    [
        "docs/reference/course-files.md",
        "docs/how-to/models.md",
        "docs/how-to/streaming-gossip.md",
        "docs/explanation/privacy.md",
    ],
)
def test_course_files_on_the_pages_are_accepted(page: str) -> None:
    found = blocks(page, "toml")
    assert found
    for text in found:
        tables = tomllib.loads(text)
        from_mapping({**tables, "course": {"name": "fedavg", **tables.get("course", {})}})


def test_the_rule_and_the_sampler_in_extending_work(tmp_path: Path) -> None:
    """Without the two largest and the two smallest of five updates, the median is left."""
    (file := tmp_path / "mine.py").write_text("\n".join(blocks("docs/how-to/extending.md", "python")))

    def played(rule: str) -> Outcome:
        course = {"name": "fedavg", "rounds": 3, "fraction": 0.5, "sampler": f"{file}:longest_ago"}
        return simulate(prepare(from_mapping({"course": {**course, "robust": {"rule": rule}}, "topology": {"n": 11}})))

    assert played(f"{file}:cautious").params.equal(played("median").params)


def test_the_course_on_the_page_of_policies_keeps_the_policy_there(tmp_path: Path) -> None:
    policy, course, _ = blocks("docs/how-to/policy.md", "toml")
    (tmp_path / "policy.toml").write_text(policy)
    options = SiteOptions(**read_policy(tmp_path / "policy.toml"))
    assert options.require and not breaches(options, terms_of(from_mapping(tomllib.loads(course))), SiteFacts())
