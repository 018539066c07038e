"""The command `p2pfl evaluate`: measures the final model of a run on labelled data."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import orjson

from p2pfl.app.commands.predict import SEAT_HELP
from p2pfl.app.course.options import add_code
from p2pfl.app.inference.predictor import Scoring, open_model
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.text import json_line, one_line

__all__ = ["evaluate_command"]


def evaluate_command(arguments: list[str]) -> int:
    """Measure the final model of a run on labelled data: the loss, the accuracy, and the metrics of the run."""
    parser = argparse.ArgumentParser("p2pfl evaluate", description=evaluate_command.__doc__)
    parser.add_argument("run", type=Path, metavar="RUN", help="the folder of a run, such as runs/NAME")
    parser.add_argument(
        "--data", metavar="DATA", help="labelled data, in a format of data.source; by default the test part of the run"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--seat", type=int, metavar="N", help=SEAT_HELP)
    parser.add_argument("--metrics", nargs="+", metavar="NAME", help="measure these instead of the run's metrics.own")
    parser.add_argument(
        "--untrained",
        action="store_true",
        help="measure the model as it is built, without the run's training or model.start",
    )
    parser.add_argument("--into", metavar="MODEL", help="after offsite tuning: measure this whole model with the ends")
    add_code(parser)
    options = parser.parse_args(arguments)
    make_reproducible()
    model = open_model(options.run, options.code, options.seat)
    count, found = model.evaluate(Scoring(options.data, options.metrics, options.untrained, options.into))
    if options.json:
        row = {"run": str(options.run), "data": options.data, "num_examples": count, "metrics": found}
        sys.stdout.write(json_line(orjson.dumps(row)))
        return 0
    sys.stdout.write(f"{count} examples\n")
    for name, value in found.items():
        sys.stdout.write(f"{one_line(name)} {value:.4f}\n")
    return 0
