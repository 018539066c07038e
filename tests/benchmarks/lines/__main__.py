"""Measures a round on slow, distant lines, beside its physical limit, its prediction and Flower. Needs root and `ip`.

Each node is a real process with real TCP, in a network namespace of its own. Training adds noise to the weights and
sleeps for a second, and each site checks its last model. The rows take turns, and each figure is the median of the
repeats. Rows with loss have a quarter of the weights.

*Round* is the time from one global model to the next, without the training. *Limit* is the time of the bytes on the
busiest line, and one round trip. *Predicted* is the round of `p2pfl.simulate` on the same lines.

The hosts of p2pfl default to cubic, as Linux does, so its links have BBR only by asking for it. Those of Flower default
to BBR, so that both run under the same congestion control. The table names the one that the sites' links had. Flower
runs without TLS here. On a busy host, start this with `nice -n -10`, since waiting for a CPU would count as delay.
"""

import argparse
import multiprocessing
import os
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import replace
from statistics import median

from tests.benchmarks.lines.network import Lines
from tests.benchmarks.lines.nodes import predict
from tests.benchmarks.lines.rows import PROGRAMS, Row
from tests.benchmarks.lines.runs import Measured, measure
from tests.benchmarks.topology_cost import WITH_FLOWER

_WITH_LOSS = ("peers", "star", *WITH_FLOWER)
_MOST_SITES = 250  # that have an address in the subnet


def _fresh_processes(rows: Sequence[Row], at_once: int) -> ProcessPoolExecutor:
    """A process for each task, forked from one that has loaded the libraries. That saves seconds for each node."""
    os.environ.update(OMP_NUM_THREADS="1", FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")
    modules = ["tests.benchmarks.lines.runs", "p2pfl.script.group", "p2pfl.cli.node"]
    modules += [
        "p2pfl.script.course_backend.site.entry",
        "p2pfl.script.course_backend.site.loop",
        "p2pfl.script.course_backend.serving.coordinator",
    ]
    if any(row.program in WITH_FLOWER for row in rows):
        modules.append("tests.benchmarks.flower_star")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(modules)
    return ProcessPoolExecutor(at_once, context, max_tasks_per_child=1)


def compare(rows: Sequence[Row], repeats: int, at_once: int) -> str:
    """Run all rows, with a line of progress for each run. Returns the table."""
    runs: dict[Row, list[Measured]] = {row: [] for row in rows}
    pool = _fresh_processes(rows, at_once)
    try:
        # First, since a simulation would take CPU time from the real runs.
        predictions = dict(zip(rows, pool.map(predict, rows), strict=True))
        started = {pool.submit(measure, row): row for _ in range(repeats) for row in rows}
        for count, run in enumerate(as_completed(started), start=1):
            row = started[run]
            runs[row].append(run.result())
            ratio = run.result().round_seconds / row.limit_seconds
            print(f"{count} of {len(started)}: {row.label}: {ratio:.2f} times the limit", file=sys.stderr, flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    return table(runs, predictions)


def table(runs: Mapping[Row, Sequence[Measured]], predictions: Mapping[Row, float | None]) -> str:
    """The medians in Markdown, with the range of the ratios."""
    lines = [["", "control", "round, s", "limit, s", "ratio", "predicted, s"], ["---", "---", *["---:"] * 4]]
    for row, measured in runs.items():
        seconds = median(each.round_seconds for each in measured)
        ratios = [each.round_seconds / row.limit_seconds for each in measured]
        controls = ", ".join(sorted({name for each in measured for name in each.controls}))
        ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        predicted = "" if predictions[row] is None else f"{predictions[row]:.2f}"
        lines.append([row.label, controls, f"{seconds:.2f}", f"{row.limit_seconds:.2f}", ratio, predicted])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", nargs="*", choices=PROGRAMS, default=list(PROGRAMS), help="the rows without loss")
    parser.add_argument("--with-loss", nargs="*", choices=PROGRAMS, default=_WITH_LOSS, help="the rows with loss")
    parser.add_argument("--sites", type=int, default=4)
    parser.add_argument("--weights", type=int, default=1_000_000)
    parser.add_argument("--mbps", type=float, default=20, help="of each site, in each direction")
    parser.add_argument("--hub-mbps", type=float, default=200, help="of the server or the relay")
    parser.add_argument("--rtt-ms", type=float, default=150, help="between any two hosts")
    parser.add_argument("--loss", type=float, default=0.01, help="the share of the packets, in the rows with loss")
    parser.add_argument("--without-bbr", action="store_true", help="all links have cubic, as on a host without BBR")
    parser.add_argument("--rounds", type=int, default=3, help="that are measured in a run")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--at-once", type=int, default=3, help="runs side by side; they mostly wait for their lines")
    options = parser.parse_args(arguments)
    for name in ("weights", "mbps", "hub_mbps", "rtt_ms", "rounds", "repeats", "at_once"):
        if not getattr(options, name) > 0:
            parser.error(f"--{name.replace('_', '-')} must be above 0")
    if not 3 <= options.sites <= _MOST_SITES or not 0 < options.loss < 1:
        parser.error(f"--sites must be from 3 to {_MOST_SITES}, and --loss between 0 and 1")
    if sys.platform != "linux" or os.geteuid():
        parser.error("network namespaces need Linux and root")
    clean = Lines(options.sites, options.mbps, options.hub_mbps, options.rtt_ms)
    lossy = replace(clean, loss=options.loss)
    has_bbr = not options.without_bbr
    rows = [Row(program, clean, options.weights, options.rounds, has_bbr) for program in options.programs]
    rows += [Row(program, lossy, options.weights // 4, options.rounds, has_bbr) for program in options.with_loss]
    print(f"{options.sites} sites, {options.mbps:g} Mbit/s, round trips of {options.rtt_ms:g} ms\n", flush=True)
    print(compare(rows, options.repeats, options.at_once))


if __name__ == "__main__":
    main()
