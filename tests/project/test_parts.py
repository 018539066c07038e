"""The quick and the slow part together run each test function and each algorithm."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl.course.catalogue import ALGORITHMS
from tests.course.message_flow import test_check
from tests.matrix import test_matrix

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


@pytest.mark.costly
def test_the_slow_part_runs_what_the_quick_one_leaves_or_skips(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    assert passed(tmp_path, "quick") == {"quick", "seeds[1]", "smoke[2]"}
    (tmp_path / "large_package.py").touch()
    assert passed(tmp_path, "slow") == {"slow", "optional", "heavy", "oracle", "smoke[3]", "other"}


def test_ci_leaves_out_costly_cases_but_no_check_of_compatibility(tmp_path):
    head = "import pytest\npytestmark = pytest.mark.slow\n@pytest.mark.costly\n"
    text = """def test_costly(): pass
def test_cheap(): pass
@pytest.mark.costly(but=["2"])
@pytest.mark.parametrize("seed", [1, 2])
def test_seeds(seed): pass
@pytest.mark.costly
@pytest.mark.compatibility
def test_old_data(): pass
"""
    (tmp_path / "test_costs.py").write_text(head + text)
    (tmp_path / "releases").mkdir()
    (tmp_path / "releases/test_old.py").write_text(head + "def test_release(): pass")
    chosen = {"cheap", "seeds[2]", "old_data", "release"}
    assert passed(tmp_path, "chosen") == chosen
    assert passed(tmp_path, "slow") == chosen | {"costly", "seeds[1]"}


def test_the_shares_together_run_each_test_once(tmp_path):
    for name in "abcdefgh":
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\n@pytest.mark.slow\ndef test_{name}(): pass")
    first, second = (passed(tmp_path, "slow", f"--share={number}/2") for number in (1, 2))
    assert sorted([*first, *second]) == [*"abcdefgh"]
    assert "2/3" in run(tmp_path, "slow", "--share=3/2").stderr


@pytest.mark.costly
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


@pytest.mark.costly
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


@pytest.mark.costly
def test_a_function_with_only_full_cases_is_refused(tmp_path):
    (tmp_path / "test_hidden.py").write_text("import pytest\n@pytest.mark.full\ndef test_hidden(): pass\n")
    done = run(tmp_path, "slow")
    assert done.returncode != 0
    assert "test_hidden.py::test_hidden" in done.stderr


@pytest.mark.costly
def test_a_command_that_a_test_has_run_does_not_decide_the_exit_code_of_the_tests():
    program = "from tests.releases.kit import p2pfl; assert p2pfl('--version') == 0; raise SystemExit(3)"
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=False).returncode == 3
