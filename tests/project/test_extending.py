"""A new metric, robust rule or rule of a policy works everywhere after the edits that CONTRIBUTING.md lists."""

import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import p2pfl

pytestmark = pytest.mark.slow
METRIC = """
        Metric("misses", "lowest", ("classes",), class_counts, lambda n: float((n[0] - n[2]).sum()), title="Misses"),
"""
RULE = '''
    most_seats: int = field(default=0, metadata={"example": 3})
    """The most nodes that a course may have."""
'''
CHECK = """
def _seats(policy: Policy, terms: Terms, site: SiteFacts) -> Iterator[Breach]:
    if 0 < policy.most_seats < terms.seats:
        yield Breach("most_seats", f"most_seats is {policy.most_seats}, but the course has {terms.seats}")
"""


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """A folder with a copy of the package, which Python prefers when it starts there."""
    shutil.copytree(Path(p2pfl.__file__).parent, tmp_path / "p2pfl")
    (tmp_path / "examples").symlink_to(Path(__file__).parents[2] / "examples")
    return tmp_path


def insert(file: Path, before: str, text: str) -> None:
    source = file.read_text()
    assert source.count(before) == 1
    file.write_text(source.replace(before, text + before))


def python(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(folder)}
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=200, check=False
    )


@pytest.mark.preloaded
def test_a_metric_is_one_row(copy: Path) -> None:
    insert(copy / "p2pfl/learn/metrics/definitions.py", '        Metric("rmse"', METRIC)
    course = ("digits", "--course.rounds", "9", "--metrics.own", "misses", "--course.best-by", "misses")
    done = python(copy, "-m", "p2pfl", "simulate", *course, "--course.target", "10000")
    assert done.returncode == 0, done.stderr
    assert "ended after round 1:" in done.stdout + done.stderr, "fewer misses are better"
    verdict = re.search(r"verdict: accuracy (\S+) .* Misses (\S+) on (\d+) held-out", done.stdout + done.stderr)
    assert verdict is not None, done.stdout
    accuracy, misses, rows = map(float, verdict.groups())
    assert misses == round((1 - accuracy) * rows) > 0


@pytest.mark.preloaded
def test_a_robust_rule_is_a_function_and_a_row(copy: Path) -> None:
    guide = (Path(__file__).parents[2] / "CONTRIBUTING.md").read_text().partition("## Add a robust rule")[2]
    function, row = map(textwrap.dedent, re.findall(r"```py\n(.*?) *```", guide, re.DOTALL)[:2])
    insert(copy / "p2pfl/aggregators/coordinates.py", "def trimmed_mean(", function)
    insert(copy / "p2pfl/aggregators/rules.py", '    "krum":', row)
    course = ("-m", "p2pfl", "simulate", "digits", "--course.rounds", "1", "--course.robust.rule", "midrange")
    done = python(copy, *course)
    assert done.returncode == 0, done.stderr
    for field, value, cause in (("compress.up.select", "top-k", "zero"), ("course.robust.radius", "1", "no effect")):
        done = python(copy, *course, f"--{field}", value)
        said = " ".join(done.stderr.split())
        assert done.returncode == 2 and field in said and cause in said, said


@pytest.mark.preloaded
def test_a_rule_is_a_field_and_a_check(copy: Path) -> None:
    insert(copy / "p2pfl/privacy/policy.py", "    epsilon_delta: float", RULE)
    insert(copy / "p2pfl/course/policy/rules.py", "def _abilities(", CHECK)
    insert(copy / "p2pfl/course/policy/rules.py", "_abilities, ", "_seats, ")
    host = ("-m", "p2pfl", "node", "--course", "digits", "--topology.n", "4", "--listen", "127.0.0.1:0")
    by_option = python(copy, *host, "--most-seats", "2")
    assert (by_option.returncode, "most_seats is 2" in by_option.stderr) == (2, True), by_option.stderr

    assert python(copy, "-m", "p2pfl", "init", "--policy").returncode == 0
    policy = copy / "policy.toml"
    assert "# The most nodes that a course may have.\n# most_seats = 3\n" in policy.read_text()
    policy.write_text(policy.read_text().replace("# most_seats", "most_seats"))
    by_file = python(copy, *host)
    assert (by_file.returncode, "most_seats is 3" in by_file.stderr) == (2, True), by_file.stderr
