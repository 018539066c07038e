"""Names and options of where training runs, and what they make."""

import subprocess
import sys
from pathlib import Path

import orjson
import pytest

from p2pfl.cli.main import main
from p2pfl.compute.cohort import CohortCompute
from p2pfl.compute.threads import Threads
from p2pfl.course.compute_options import COMPUTES, ComputeOptions, make_compute
from p2pfl.errors import ConfigError


@pytest.mark.parametrize(
    ("options", "made"),
    [
        (ComputeOptions(), "<Cohort>"),
        (ComputeOptions("inline"), "<Inline>"),
        (ComputeOptions("cohort"), "<Cohort>"),
        (ComputeOptions("threads"), "<Threads 1>"),
        (ComputeOptions("threads", workers=3), "<Threads 3>"),
        (ComputeOptions("processes", workers=2), "<Processes 2>"),
    ],
)
async def test_names_and_what_they_make(options, made):
    compute = make_compute(options, auto="cohort")
    assert repr(compute) == made
    await compute.close()


async def test_auto_is_what_the_place_calls_for():
    assert isinstance(make_compute(ComputeOptions(), auto="cohort"), CohortCompute)
    threads = make_compute(ComputeOptions(), auto="threads")
    assert isinstance(threads, Threads)
    await threads.close()


def test_an_unknown_name_is_told_with_the_known_ones():
    with pytest.raises(ConfigError, match="--compute 'cohrt' is unknown; did you mean 'cohort'"):
        make_compute(ComputeOptions("cohrt"), auto="cohort")


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"workers": -1}, r"--compute\.workers is -1"),
        ({"name": "inline", "workers": 2}, r"--compute\.workers is for threads, processes and ray, not inline"),
        ({"name": "processes", "address": "auto"}, r"--compute\.address is for ray, not processes"),
    ],
)
def test_options_that_do_not_go_together(given, field):
    with pytest.raises(ConfigError, match=field):
        ComputeOptions(**given)


def test_every_compute_has_a_name():
    assert set(COMPUTES) == {"inline", "cohort", "threads", "processes", "ray"}


@pytest.mark.slow
@pytest.mark.preloaded
def test_processes_train_on_the_cpu_of_a_host_with_an_accelerator(tmp_path: Path) -> None:
    """With Adam, the command tries one step itself. After it, autograd would refuse to work in a fork."""
    program = (
        "import torch.utils.backend_registration as devices, p2pfl.cli.main as command;"
        "devices._setup_privateuseone_for_python_backend('unused'); command.run()"
    )
    course = ["simulate", "digits", "--train.optimizer", "Adam", "--topology.n", "3", "--data.subsample", "0.2"]
    course += ["--course.rounds", "2", "--runs", str(tmp_path)]
    workers = ["--compute", "processes", "--compute.workers", "1", "--run", "there"]
    subprocess.run([sys.executable, "-c", program, *course, *workers], check=True, timeout=120)
    assert main([*course, "--run", "here"]) == 0
    there, here = (orjson.loads((tmp_path / name / "report.json").read_bytes()) for name in ("there", "here"))
    assert (there["model_hash"], there["device"]) == (here["model_hash"], "cpu")
