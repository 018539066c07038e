"""Shows simulations in a notebook: the progress of a running one, and the rounds of a finished one."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from html import escape
from importlib import import_module
from typing import TYPE_CHECKING, Any

from p2pfl.errors import ConfigError, needs_package
from p2pfl.learn.evaluation.fairness import spread_names
from p2pfl.sim.report import Round

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["plot_rounds", "progress_line", "round_cells", "rounds_table"]

_MAX_ROWS = 12


def progress_line(rounds: int) -> Callable[[Round], None]:
    """A function that shows the last round below the running cell. Outside of a notebook it does nothing."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if not hasattr(shell, "kernel"):
        return lambda done: None
    ipython: Any = import_module("IPython.display")  # it has no types
    line = ipython.display(ipython.HTML("preparing the first round"), display_id=True)

    def show(done: Round) -> None:
        found = "  ".join(f"{name} {value:.4f}" for name, value in _brief(done))
        line.update(ipython.HTML(escape(f"round {done.round} of {rounds}  {found}")))

    return show


def round_cells(rounds: Sequence[Round]) -> tuple[list[str], list[list[str]]]:
    """The names of the metrics, and a row of texts for each round: its number, virtual seconds, MB and metrics."""
    names, rows = sorted({name for done in rounds for name, _ in _brief(done)}), []
    for done in rounds:
        numbers = [f"{done.metrics[name]:.4f}" if name in done.metrics else "" for name in names]
        rows.append([str(done.round), f"{done.virtual_seconds:.2f}", f"{done.bytes / 1e6:.2f}", *numbers])
    return names, rows


def rounds_table(rounds: Sequence[Round]) -> str:
    """The metrics of the rounds as an HTML table. It leaves out rounds in the middle if there are many."""
    (names, cells), left_out = round_cells(rounds), len(rounds) - _MAX_ROWS
    head = "".join(f"<th>{escape(name)}</th>" for name in ("round", "virtual seconds", "MB", *names))
    rows = ["".join(f"<td>{cell}</td>" for cell in row) for row in cells]
    if left_out > 0:
        rows[3 : 3 + left_out] = [f'<td colspan="{3 + len(names)}">{left_out} more rounds</td>']
    return f"<table><tr>{head}</tr>{''.join(f'<tr>{row}</tr>' for row in rows)}</table>"


def plot_rounds(rounds: Sequence[Round], metric: str, axes: Axes | None, **style: Any) -> Axes:
    """Draw a metric by round with matplotlib. Raises ConfigError if no round has it."""
    with needs_package("a plot", "matplotlib>=3.8"):
        from matplotlib import pyplot  # noqa: PLC0415 - an optional package
    known = sorted({name for done in rounds for name in done.metrics})
    metric = metric or next((name for name in ("accuracy", "client_accuracy", "loss") if name in known), "train_loss")
    points = [(done.round, done.metrics[metric]) for done in rounds if metric in done.metrics]
    if not points:
        raise ConfigError(f"no round has the metric {metric!r}; there are {', '.join(known) or 'none'}")
    if axes is None:
        axes = pyplot.subplots()[1]
    axes.plot(*zip(*points, strict=True), **style)
    axes.set_xlabel("round")
    axes.set_ylabel(metric)
    if "label" in style:
        axes.legend()
    return axes


def _brief(done: Round) -> list[tuple[str, float]]:
    """The metrics of a round without their spread over clients."""
    spread = spread_names(done.metrics)
    return [(name, value) for name, value in done.metrics.items() if name not in spread]
