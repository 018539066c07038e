"""Shows simulations in a notebook: the progress of a running one, and the rounds of a finished one."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from html import escape
from importlib import import_module
from statistics import fmean
from typing import TYPE_CHECKING, Any

from p2pfl.errors import ConfigError, needs_package
from p2pfl.learn.evaluation.fairness import spread_names
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.report import Round

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["plot_rounds", "progress_line", "round_cells", "round_rows", "rounds_table"]

_MAX_ROWS = 12


def progress_line(rounds: int, heading: Callable[[], str] = str) -> Callable[[Round], None]:
    """A function that shows the last round below the running cell, after `heading`. Elsewhere it does nothing."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if not hasattr(shell, "kernel"):
        return lambda done: None
    ipython: Any = import_module("IPython.display")  # it has no types
    line = ipython.display(ipython.HTML("preparing the first round"), display_id=True)

    def show(done: Round) -> None:
        found = "  ".join(f"{name} {value:.4f}" for name, value in _brief(done))
        line.update(ipython.HTML(escape(f"{heading()}round {done.round} of {rounds}  {found}")))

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


def round_rows(rounds: Sequence[Round]) -> Iterator[dict[str, Any]]:
    """The rows of a data frame of the rounds."""
    for done in rounds:
        yield {key: getattr(done, key) for key in ("round", "virtual_seconds", "bytes", "participants")} | done.metrics


def plot_rounds(
    groups: Mapping[str, Sequence[Sequence[Round]]],
    metric: str,
    axes: Axes | None,
    of_clients: bool = False,
    /,
    **style: Any,
) -> Axes:
    """Draw a metric by round: the mean and range of the runs of each label. Raises ConfigError if one lacks it.

    `of_clients`: see `Goal`; it chooses the default metric.
    """
    with needs_package("a plot", "matplotlib>=3.8"):
        from matplotlib import pyplot  # noqa: PLC0415 - an optional package
    every = (run for runs in groups.values() for run in runs)
    known = sorted(set.intersection(*({name for done in run for name in done.metrics} for run in every)))
    metric = metric or Goal(of_clients=of_clients).name_in(known) or Goal().name_in(known) or "train_loss"
    if metric not in known:
        which = "no round" if len(groups) == 1 else "not every run"
        raise ConfigError(f"{which} has the metric {metric!r}; there are {', '.join(known) or 'none'}")
    if axes is None:
        axes = pyplot.subplots()[1]
        axes.locator_params("x", integer=True)
    for label, runs in groups.items():
        curves = [{done.round: done.metrics[metric] for done in run if metric in done.metrics} for run in runs]
        rounds = [at for at in curves[0] if all(at in curve for curve in curves)]  # some seeds may stop early
        values = [[curve[at] for curve in curves] for at in rounds]
        [line] = axes.plot(rounds, [*map(fmean, values)], **{"label": label, **style})
        if len(runs) > 1:
            axes.fill_between(rounds, [*map(min, values)], [*map(max, values)], facecolor=line.get_color(), alpha=0.2)
    axes.set_xlabel("round")
    axes.set_ylabel(metric)
    if "label" in style or any(groups):
        axes.legend()
    return axes


def _brief(done: Round) -> list[tuple[str, float]]:
    """The metrics of a round without their spread over clients."""
    spread = spread_names(done.metrics)
    return [(name, value) for name, value in done.metrics.items() if name not in spread]
