"""The table and the plot of the study."""

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

import msgspec
from matplotlib.figure import Figure

from tests.benchmarks.without_a_server.runs import METHODS, Measured


def stored(file: Path) -> list[Measured]:
    return msgspec.json.Decoder(Measured).decode_lines(file.read_bytes())


def best(runs: Sequence[Measured], method: str) -> list[Measured]:
    """The runs of a method with the learning rate that was best on the first seed."""
    own = [run for run in runs if run.method == method]
    first = min(own, key=lambda run: (run.seed, run.curve[-1].loss), default=None)
    return [run for run in own if run.rate == first.rate]


def tuning(runs: Sequence[Measured]) -> str:
    """The loss of each method with each learning rate, on the first seed."""
    losses = {(run.method, run.rate): run.curve[-1].loss for run in sorted(runs, key=lambda run: -run.seed)}
    rates = sorted({run.rate for run in runs})
    lines = [f"| loss at the rate | {' | '.join(f'{rate:g}' for rate in rates)} |", "|---|" + "---:|" * len(rates)]
    for method in METHODS:
        cells = [f"{losses[method, rate]:.3f}" if (method, rate) in losses else "" for rate in rates]
        if any(cells):
            lines.append(f"| {method} | {' | '.join(cells)} |")
    return "\n".join(lines)


def table(runs: Sequence[Measured]) -> str:
    lines = [
        "| method | rate | seeds | loss | MB for each node | traffic | batches | virtual s | waiting |",
        "|---|" + "---:|" * 8,
    ]
    for method in METHODS:
        if chosen := best(runs, method):
            ends, share = [run.curve[-1] for run in chosen], fmean(run.traffic for run in chosen)
            cells = (
                method,
                f"{chosen[0].rate:g}",
                len(chosen),
                f"{fmean(end.loss for end in ends):.3f}",
                f"{fmean(end.megabytes for end in ends):,.1f}",
                f"1/{1 / share:,.0f}" if share else 0,
                f"{fmean(run.batches for run in chosen):,.0f}",
                f"{fmean(end.seconds for end in ends):,.0f}",
                f"{fmean(run.waiting for run in chosen):.1%}",
            )
            lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines)


def plot(runs: Sequence[Measured], path: Path) -> None:
    figure = Figure((11, 3.4), layout="constrained")
    labels = {"megabytes": "MB sent by each node", "step": "steps", "seconds": "virtual seconds"}
    for axes, (name, label) in zip(figure.subplots(1, 3, sharey=True), labels.items(), strict=True):
        for number, method in enumerate(METHODS):
            if points := list(zip(*(run.curve for run in best(runs, method)), strict=True)):
                x, y = ([fmean(getattr(each, what) for each in same) for same in points] for what in (name, "loss"))
                if x[-1]:
                    axes.plot(x, y, ".-", color=f"C{number}", label=method)
                else:
                    axes.axhline(y[-1], linestyle=":", color=f"C{number}")
                    axes.text(0.01, y[-1] - 0.01, method, va="top", size=8, transform=axes.get_yaxis_transform())
        axes.set(xlabel=label, xscale="linear" if name == "step" else "log")
        axes.spines[["top", "right"]].set_visible(False)
    figure.axes[0].set_ylabel("validation loss")
    figure.legend(*figure.axes[1].get_legend_handles_labels(), loc="outside right upper", frameon=False)
    figure.savefig(path, dpi=100)
