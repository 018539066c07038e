"""The quick and the slow part together run each test function and each algorithm."""

import json
import math
import re
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.course.catalogue import ALGORITHMS
from tests.course.message_flow import test_check
from tests.matrix import test_matrix
from tests.times import FILE, SECONDS, SECONDS_PER_CASE, TOO_LONG, WHOLE, exists, left_out, read_times, too_long

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
CONFTEST = "from tests.conftest import pytest_addoption, pytest_configure, pytest_pycollect_makeitem\n"
FILES = {
    "test_mixed.py": """
import pytest
def test_quick(): pass
@pytest.mark.slow
def test_slow(): pass
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.full)])
def test_seeds(seed): pass
def test_optional(): pytest.importorskip("large_package")
""",
    "test_feature.py": """
import pytest
pytestmark = [pytest.mark.slow]
@pytest.mark.smoke
@pytest.mark.parametrize("seed", [pytest.param(1, marks=pytest.mark.full), 2, 3])
def test_smoke(seed): pass
def test_other(): pass
""",
    "test_heavy.py": "import pytest, large_package\npytestmark = [pytest.mark.slow]\ndef test_heavy(): pass\n",
    "test_oracle.py": "import pytest\npytest.importorskip('large_package')\ndef test_oracle(): pass\n",
}


def run(folder, part, *options):
    (folder / "conftest.py").write_text(f"import sys\nsys.path.append({str(ROOT)!r})\n{CONFTEST}")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-rps", "-m", "not full", f"--part={part}"]
    return subprocess.run([*command, *options], cwd=folder, capture_output=True, text=True, check=False)


def passed(folder, part, *options):
    done = run(folder, part, *options)
    assert done.returncode == 0, done.stdout + done.stderr
    return set(re.findall(r"^PASSED \S+::test_(\S+)", done.stdout, re.MULTILINE))


def test_the_slow_part_runs_what_the_quick_one_leaves_or_skips(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    assert passed(tmp_path, "quick") == {"quick", "seeds[1]", "smoke[2]"}
    (tmp_path / "large_package.py").touch()
    assert passed(tmp_path, "slow") == {"slow", "optional", "heavy", "oracle", "smoke[3]", "other"}


SLOW = "import pytest, time\npytestmark = pytest.mark.slow\n"
THREE_CASES = '@pytest.mark.parametrize("case", "abc")\ndef test_{}(case): pass\n'


def test_ci_runs_the_cheapest_cases_all_new_ones_and_whole_tables_and_leaves_the_rest(tmp_path):
    tests = tmp_path / "tests"
    (tests / "releases").mkdir(parents=True)
    (tests / "releases/test_old.py").write_text(SLOW + THREE_CASES.format("release"))
    own = "".join(map(THREE_CASES.format, ["long", "short", "grown", "new", "listed"]))
    (tests / "test_costs.py").write_text(SLOW + own + "@pytest.mark.compatibility\n" + THREE_CASES.format("old"))
    long = {"a": 9 * SECONDS, "b": 8 * SECONDS, "c": None, "gone": 0.0}
    times = {
        "tests/releases/test_old.py::test_release": long,
        "tests/test_costs.py::test_old": long,
        "tests/test_costs.py::test_long": long,
        "tests/test_costs.py::test_short": {"a": 0.6 * SECONDS, "b": 0.5 * SECONDS, "c": 0.4 * SECONDS},
        "tests/test_costs.py::test_grown": {"a": 9 * SECONDS, "b": 8 * SECONDS},
    }
    (tmp_path / FILE).write_text(json.dumps(times))
    (tmp_path / TOO_LONG).write_text("# a comment\ntests/test_costs.py::test_listed\n")
    whole = {f"{name}[{case}]" for name in ("release", "old", "new") for case in "abc"}
    assert passed(tmp_path, "chosen") == whole | {"long[b]", "short[b]", "short[c]", "grown[b]", "grown[c]"}
    listed = {f"listed[{case}]" for case in "abc"}
    assert passed(tmp_path, "rest") == listed | {"long[a]", "long[c]", "short[a]", "grown[a]"}


@given(st.dictionaries(st.text(max_size=2), st.none() | st.floats(0, 3 * SECONDS), min_size=1))
def test_whatever_the_times_are_ci_keeps_the_cheapest_case(times):
    seconds = {case: math.inf if each is None else each for case, each in times.items()}
    kept = [seconds[case] for case in times.keys() - left_out(times, times)]
    assert min(kept) == min(seconds.values())
    assert len(kept) == 1 or sum(kept) <= max(SECONDS, SECONDS_PER_CASE * len(times)) * (1 + 1e-9)


def test_a_refresh_records_the_cases_that_have_passed_and_drops_what_is_gone(tmp_path):
    text = """import tests.times
tests.times.SECONDS = tests.times.SECONDS_PER_CASE = 0.01
@pytest.mark.parametrize("case", ["first", "second", "skipped"])
def test_long(case): pytest.skip() if case == "skipped" else time.sleep(0.11)
def test_single(): time.sleep(0.11)
"""
    (tmp_path / "tests").mkdir()
    (tmp_path / "test_timed.py").write_text(SLOW + text)
    (tmp_path / "test_other.py").write_text(SLOW + THREE_CASES.format("other"))
    old = {"a": 5.0, "b": 6.0}
    functions = ["test_timed.py::test_long", "test_timed.py::test_gone", "test_other.py::test_other"]
    (tmp_path / FILE).write_text(json.dumps(dict.fromkeys(functions, old)))
    assert "without -k" in run(tmp_path, "slow", "--record-times", "-k", "first").stderr
    passed(tmp_path, "slow", "--record-times", "test_timed.py")
    times = read_times(tmp_path)
    assert times.pop("test_other.py::test_other") == old
    assert {function: [*cases] for function, cases in times.items()} == {functions[0]: ["first", "second"]}


def test_the_lists_of_ci_name_tests_that_exist():
    assert all(exists(ROOT, each) if "::" in each else (ROOT / each).exists() for each in (*WHOLE, *too_long(ROOT)))
    assert not [function for function in too_long(ROOT) if function.startswith(WHOLE)]


def test_the_shares_together_run_each_test_once(tmp_path):
    for name in "abcdefgh":
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\n@pytest.mark.slow\ndef test_{name}(): pass")
    first, second = (passed(tmp_path, "slow", f"--share={number}/2") for number in (1, 2))
    assert sorted([*first, *second]) == [*"abcdefgh"]
    assert "2/3" in run(tmp_path, "slow", "--share=3/2").stderr


def test_each_value_of_a_product_has_a_case_and_so_has_a_named_pairing(tmp_path):
    text = """
import pytest
@pytest.mark.pairings("a-2")
@pytest.mark.parametrize("size", [1, 2, pytest.param(3, marks=pytest.mark.full)])
@pytest.mark.parametrize("fault", "abcd")
def test_of(fault, size): pass
"""
    (tmp_path / "test_product.py").write_text(text)
    assert passed(tmp_path, "quick") == {"of[a-2]", "of[b-1]", "of[c-1]", "of[d-2]"}


def test_the_quick_part_names_lengthy_and_skipped_tests_and_passes(tmp_path):
    text = """
import pytest, time, tests.parts
tests.parts._NAMED_SECONDS = 0.1
@pytest.mark.parametrize("case", range(3))
def test_lengthy(case): time.sleep(0.04)
@pytest.mark.smoke
def test_journey(): time.sleep(0.11)
def test_page(): pytest.skip("no browser")
"""
    (tmp_path / "test_times.py").write_text(text)
    done = run(tmp_path, "quick")
    assert done.returncode == 0 and "no browser" in done.stdout
    named = re.findall(r"^ *[\d.]+ s  \S+::test_(\w+)$", done.stdout, re.MULTILINE)
    assert "lengthy" in named and "journey" not in named


def usual_cases(test):
    """The values of the parameter `name` of a test, without those that are marked `full`."""
    [cases] = [mark.args[1] for mark in test.pytestmark if mark.name == "parametrize" and mark.args[0] == "name"]
    cases = [pytest.param(case) if isinstance(case, str) else case for case in cases]
    return {case.values[0] for case in cases if pytest.mark.full not in case.marks}


def test_the_usual_cases_check_play_and_resume_each_algorithm_of_the_catalogue():
    assert usual_cases(test_check.test_shipped_courses_are_sound) >= set(ALGORITHMS)
    with_a_model = {name for name in ALGORITHMS if ALGORITHMS[name].has_model}
    for test in (
        test_matrix.TestInASimulation.test_a_node_is_lost,
        test_matrix.TestOverLinksInMemory.test_resumed_in_the_middle,
    ):
        assert usual_cases(test) >= with_a_model, test.__qualname__


@pytest.mark.parametrize("mark", ["full", "skip"])
def test_a_function_without_a_case_in_ci_is_refused_unless_it_has_a_reason(mark, tmp_path):
    marked = f"@pytest.mark.{mark}\n"
    text = f"import pytest\n{marked}def test_hidden(): pass\n{marked}@pytest.mark.soak\ndef test_hours(): pass\n"
    (tmp_path / "test_hidden.py").write_text(text)
    done = run(tmp_path, "chosen")
    assert done.returncode != 0
    assert "test_hidden.py::test_hidden" in done.stderr and "test_hours" not in done.stderr


def test_a_command_that_a_test_has_run_does_not_decide_the_exit_code_of_the_tests():
    program = "from tests.releases.kit import p2pfl; assert p2pfl('--version') == 0; raise SystemExit(3)"
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=False).returncode == 3
