"""The command `p2pfl evaluate`: measures the final model of a run on labelled data."""

import sys
from dataclasses import dataclass

import orjson

from p2pfl.cli.main import loading
from p2pfl.cli.predict import ModelOptions
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.terminal.options import Repeated
from p2pfl.terminal.parser import parse
from p2pfl.text import json_line, one_line

__all__ = ["evaluate_command"]


@dataclass(frozen=True, slots=True)
class EvaluateOptions(ModelOptions):
    """Measure the final model of a run on labelled data: the loss, the accuracy, and the metrics of the run."""

    data: str | None = None
    """Labelled data, in a format of data.source; by default the test part of the run."""
    json: bool = False
    """Print one JSON object."""
    metrics: Repeated[str] = ()
    """Measure these instead of the run's metrics.own."""
    untrained: bool = False
    """Measure the model as it is built, without the run's training or model.start."""
    into: str | None = None
    """After offsite tuning: measure this whole model with the ends."""


def evaluate_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(EvaluateOptions, arguments, "p2pfl evaluate")
    with loading():
        from p2pfl.results.inference.predictor import Scoring  # noqa: PLC0415 - --help needs none of it
        from p2pfl.results.inference.run_models import open_model  # noqa: PLC0415 - the same

        make_reproducible()
        model = open_model(options.run, options.code, options.seat)
    count, found = model.evaluate(Scoring(options.data, options.metrics or None, options.untrained, options.into))
    if options.json:
        row = {"run": str(options.run), "data": options.data, "num_examples": count, "metrics": found}
        sys.stdout.write(json_line(orjson.dumps(row)))
        return 0
    sys.stdout.write(f"{count} examples\n")
    for name, value in found.items():
        sys.stdout.write(f"{one_line(name)} {value:.4f}\n")
    return 0
