"""Measures masked means beside a release, hivemind and gloo, and prints them with their targets. Linux only.

The parts `adapters`, `number` and `members` are simulated. The others run `group.rounds` or a course in four real
processes, with masks and folders. The programs take turns, and each figure is the median of the repeats.

The models have the shapes of LoRA adapters, of ResNet-18 with its buffers, and of MiniLM-L6; nothing is downloaded. In
place of training, every weight takes a random step of about 0.001, and the CPU time of that is left out. Each program's
result is checked against the mean of these steps.

gloo gets all tensors as one buffer, and has no 8 bits. hivemind's bytes are counted with `ss`, from iproute2, and its 8
bits need numpy below 2.4. On a busy day, all programs take up to twice as long on a shared host, so compare only the
times of one run.

No single step takes over a tenth of a large mean.
"""

import argparse
import json
import math
import os
import platform
import re
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

from tests.benchmarks import simulated_means
from tests.benchmarks.against_release.trees import ROOT, BenchError, export
from tests.benchmarks.round_cost import Load, course, measure_series, own_loop
from tests.benchmarks.shapes import entries_of

RELEASE = "b6a50ddf"
"""The commit that the targets refer to."""

Figures = Mapping[str, float]
"""Those of one program, by name."""


@dataclass(frozen=True, slots=True)
class Model:
    """A part on real processes."""

    title: str
    shape: str
    bits: int = 32


@dataclass(frozen=True, slots=True)
class Target:
    title: str
    figure: str
    most: float
    digits: int = 2
    is_relative: bool = False
    """Whether the figure is divided by the release's."""


MODELS = {
    "matrix": Model("one matrix", "matrix"),
    "matrix8": Model("the same with 8 bits", "matrix", 8),
    "lora": Model("LoRA adapters", "lora"),
    "resnet": Model("ResNet-18", "resnet"),
    "minilm": Model("MiniLM-L6", "minilm"),
}
PARTS = (*simulated_means.PARTS, *MODELS, "course")
TARGETS = (
    Target("bits sent for a weight of LoRA adapters", "adapter_bits", 52, digits=1),
    Target("their CPU time, to one matrix of the same size", "adapter_cpu", 1.3),
    Target("CPU time for {weights:,} weights, to the release", "matrix_cpu", 0.7, is_relative=True),
    Target("the peak of memory for them", "matrix_memory", 1, is_relative=True),
    Target("CPU time with 8 bits", "matrix8_cpu", 1, is_relative=True),
    Target("in a masked course", "course_cpu", 1, is_relative=True),
    Target("for LoRA adapters", "lora_cpu", 1, is_relative=True),
    Target("for ResNet-18", "resnet_cpu", 1, is_relative=True),
    Target("for MiniLM-L6", "minilm_cpu", 1, is_relative=True),
    Target("for one number", "number_cpu", 1, is_relative=True),
    Target("a simulated round of {members} members, to its training", "members_cpu", 2.5, digits=1),
    Target("one-way delays in that round", "delays", 20, digits=0),
)


# -- the runs ----------------------------------------------------------------------------------------------------------


def _simulated(tree: Path, parts: Sequence[str], options: argparse.Namespace) -> Figures:
    command = [sys.executable, "-m", simulated_means.__name__, str(tree), *parts]
    command += ["--scale", str(options.scale), "--members", str(options.members)]
    variables = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
    return json.loads(subprocess.run(command, env=variables, stdout=subprocess.PIPE, check=True).stdout)


def _real(program: str, python: str, tree: Path | None, parts: Sequence[str], options: argparse.Namespace) -> Figures:
    """The same processes average all the models, since starting them takes longer than most rounds."""
    models = [MODELS[part] for part in parts]
    words = ["--scale", options.scale, "--shapes", *(f"{model.shape}:{model.bits}" for model in models)]
    if tree is not None:
        words += ["--tree", tree]
    load = Load(weights=0, rounds=options.rounds, warm_rounds=0)  # the first mark follows the first mean
    weights = [entries_of(model.shape, options.scale) for model in models]
    costs = measure_series(partial(own_loop, program, python, options=words), load, weights)
    figures = {}
    for part, cost in zip(parts, costs, strict=True):
        figures |= {f"{part}_cpu": cost.cpu, f"{part}_bits": 32 * cost.sent}
    return figures | {f"{parts[0]}_memory": costs[0].memory}  # later peaks may be those of earlier models


def _course(tree: Path, options: argparse.Namespace) -> Figures:
    load = Load(entries_of("matrix", options.scale), rounds=options.rounds, warm_rounds=1)
    (cost,) = measure_series(partial(course, "elect", 0, tree=tree), load, [load.weights])
    return {"course_cpu": cost.cpu}


def _runs(trees: Mapping[str, Path], options: argparse.Namespace) -> list[tuple[str, Callable[[], Figures]]]:
    """The runs of one repeat, each with the name of its program."""
    runs = []
    if simulated := [part for part in simulated_means.PARTS if part in options.parts]:
        runs += [(name, partial(_simulated, tree, simulated, options)) for name, tree in trees.items()]
    if real := [part for part in MODELS if part in options.parts]:
        runs += [(name, partial(_real, "rounds", sys.executable, tree, real, options)) for name, tree in trees.items()]
    if "course" in options.parts:
        runs += [(name, partial(_course, tree, options)) for name, tree in trees.items()]
    if real and options.hivemind:
        runs.append(("hivemind", partial(_real, "hivemind", options.hivemind, None, real, options)))
    if unquantized := [part for part in real if MODELS[part].bits == 32]:
        runs.append(("gloo", partial(_real, "gloo", sys.executable, None, unquantized, options)))
    return runs


def measure(trees: Mapping[str, Path], options: argparse.Namespace) -> dict[str, Figures]:
    """The median figures of each program. `trees`: the folders of "today" and "release"."""
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for repeat in range(1, options.repeats + 1):
        for program, run in _runs(trees, options):
            print(f"repeat {repeat} of {options.repeats}: {program}", file=sys.stderr, flush=True)
            for name, figure in run().items():
                print(f"  {name}: {figure:.4g}", file=sys.stderr, flush=True)  # in case a later run fails
                found[program][name].append(figure)
    return {program: {name: median(each) for name, each in figures.items()} for program, figures in found.items()}


# -- the tables --------------------------------------------------------------------------------------------------------


def _processor() -> str:
    named = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text("utf-8"), re.MULTILINE)
    return named[1] if named else platform.machine()  # Arm tells no name


def _markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---", *["---:"] * (len(head) - 1)], *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def _cell(figure: float, digits: int) -> str:
    return "" if math.isnan(figure) else f"{figure:.{digits}f}"


def targets_table(found: Mapping[str, Figures], options: argparse.Namespace) -> str:
    """The targets whose parts were measured."""
    rows = []
    for target in TARGETS:
        if target.figure in found["today"]:
            old, new = found["release"][target.figure], found["today"][target.figure]
            unit = old if target.is_relative else 1
            title = target.title.format(weights=entries_of("matrix", options.scale), members=options.members)
            rows.append([title, _cell(old / unit, target.digits), _cell(new / unit, target.digits), f"{target.most:g}"])
    return _markdown(["four members, 32 bits, unless it says otherwise", "release", "today", "target"], rows)


def models_table(found: Mapping[str, Figures], options: argparse.Namespace) -> str:
    """The CPU seconds and the bits sent for a weight, for one of four real processes and one round."""
    head = ["four real processes", "weights"]
    head += [f"{unit}, {program}" for unit in ("CPU s", "bits") for program in found]
    rows = []
    for part, model in MODELS.items():
        if part in options.parts:
            seconds = [_cell(figures.get(f"{part}_cpu", math.nan), 3) for figures in found.values()]
            bits = [_cell(figures.get(f"{part}_bits", math.nan), 1) for figures in found.values()]
            rows.append([model.title, f"{entries_of(model.shape, options.scale):,}", *seconds, *bits])
    return _markdown(head, rows)


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(prog="python -m tests.benchmarks.masked_means", description=__doc__)
    made.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    made.add_argument("--release", default=RELEASE, metavar="REV_OR_DIR", help="a commit or a checkout (%(default)s)")
    made.add_argument("--hivemind", metavar="PYTHON", help="also hivemind's averager, in a Python that has it")
    made.add_argument("--repeats", type=int, default=3)
    made.add_argument("--rounds", type=int, default=2, help="that are measured in a run on real processes")
    made.add_argument("--scale", type=float, default=1.0, help="multiplies the widths of the models, for a trial")
    made.add_argument("--members", type=int, default=20, help="of the part `members`")
    return made


def main(arguments: Sequence[str] | None = None) -> None:
    options = parser().parse_args(arguments)
    if min(options.rounds, options.repeats) < 1 or options.scale <= 0:
        raise SystemExit("--rounds and --repeats must be at least 1, and --scale more than 0")
    with tempfile.TemporaryDirectory(prefix="p2pfl-bench-") as folder:
        try:
            sources = {"today": str(ROOT), "release": options.release}
            trees = {name: export(source, Path(folder, name)) for name, source in sources.items()}
        except BenchError as error:
            raise SystemExit(f"error: {error}") from None
        found = measure(trees, options)
    print(f"{_processor()}, {len(os.sched_getaffinity(0))} cores; the release is {options.release}")
    print(f"\n{targets_table(found, options)}")
    if MODELS.keys() & options.parts:
        print(f"\n{models_table(found, options)}")


if __name__ == "__main__":
    main()
