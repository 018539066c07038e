"""The CPU time of a vertical tree on 5,000 rows and 30 columns, with two parties and a key of 3,072 bits.

    python -m tests.benchmarks.vertical_speed --release FOLDER

FOLDER is a checkout of the release to compare with. Each variant runs in a process of its own.

    python -m tests.benchmarks.vertical_speed --ids 10000 100000

This gives the CPU time of matching ids instead: two parties have so many each, and nine tenths of them in common.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from p2pfl import load_config, prepare, simulate

ROWS, COLUMNS, TREES = 5000, 30, 2
WITHOUT_PAILLIER = 'send = "bins"\nkey_bits = 256\ninsecure_keys = true'
COURSE = """
topology = {{n = 2}}
data = {{source = '{source}'}}
partition = {{scheme = "columns"}}
[course]
name = "vertical-boost"
rounds = {trees}
{more}
"""


def measure(source: str, *, short: bool) -> dict[str, object]:
    """Grow the trees with the p2pfl on the path. The time includes the key and its tables."""
    course = Path(source).with_name("course.toml")
    course.write_text(COURSE.format(trees=TREES, source=source, more="short_noise = true" * short))
    setup = prepare(load_config(course))
    begun = time.process_time()
    outcome = simulate(setup)
    cpu = (time.process_time() - begun) / TREES
    return {"cpu": cpu, "virtual": outcome.virtual_seconds / TREES, "loss": outcome.rounds[-1].metrics["loss"]}


def matching_seconds(ids: int) -> float:
    """The CPU time of both parties, from their start until the passive one knows the common rows."""
    from p2pfl.tables.vertical.matching import RowsMatched  # the release to compare with lacks this module

    times = []

    def told(seconds: float, seat: int, event: object) -> None:
        if isinstance(event, RowsMatched):
            assert event.common == ids - ids // 10
            times.append(time.process_time())

    with tempfile.TemporaryDirectory() as folder:
        for seat in (0, 1):
            rows = (f"p{at + seat * (ids // 10)},{at % 97}" + f",{at % 2}" * (not seat) for at in range(ids))
            Path(folder, f"{seat}.csv").write_text("\n".join(["id,x" + ",label" * (not seat), *rows]))
        text = COURSE.format(trees=1, source=f"{folder}/{{seat}}.csv", more=WITHOUT_PAILLIER)
        (course := Path(folder, "course.toml")).write_text(text.replace("{source", "{group = 'id', source"))
        setup = prepare(load_config(course))
    begun = time.process_time()
    simulate(setup, told=told)
    return times[-1] - begun


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", type=Path)
    parser.add_argument("--measure", help="measure one variant on this file")
    parser.add_argument("--short", action="store_true")
    parser.add_argument("--ids", type=int, nargs="+", help="measure the matching of so many ids")
    options = parser.parse_args()
    if options.ids:
        for ids in options.ids:
            seconds = matching_seconds(ids)
            print(f"{ids} ids: {seconds:.1f} CPU seconds, {seconds / ids * 1000:.2f} ms for each", flush=True)
        return
    if options.measure:
        print(json.dumps(measure(options.measure, short=options.short)))
        return
    here = Path(__file__).resolve()
    variants = {"release": (options.release, [])} if options.release else {}
    variants |= {"default": (here.parents[2], []), "short_noise": (here.parents[2], ["--short"])}
    rng = np.random.default_rng(0)
    x = rng.normal(size=(ROWS * 5 // 4, COLUMNS))  # a fifth is held out
    y = x @ rng.normal(size=COLUMNS) + rng.normal(size=len(x)) > 0
    with tempfile.TemporaryDirectory() as folder:
        source, header = Path(folder) / "table.csv", ",".join([*(f"c{at}" for at in range(COLUMNS)), "label"])
        np.savetxt(source, np.c_[x, y], "%.5g", ",", header=header, comments="")
        first = 0.0
        for name, (root, more) in variants.items():
            command = [sys.executable, "-P", str(here), "--measure", str(source), *more]
            environment = {**os.environ, "PYTHONPATH": str(root)}
            found = json.loads(subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout)
            first = first or found["cpu"]
            print(
                f"{name}: {found['cpu']:.1f} CPU seconds a tree ({found['cpu'] / first:.2f} of the first), "
                f"{found['virtual']:.1f} virtual seconds, loss {found['loss']:.6f}"
            )


if __name__ == "__main__":
    main()
