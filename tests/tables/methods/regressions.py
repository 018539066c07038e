"""Tables and courses for the tests of `glm`, `cox` and `kaplan-meier`."""

from functools import cache
from importlib.util import find_spec
from pathlib import Path

import msgspec
import numpy as np
import pandas as pd

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.runs.method_results import result_entries, result_of
from p2pfl.course.simulation.run import simulate
from p2pfl.tables.regression.estimates import CoxResult, GlmResult
from p2pfl.tables.regression.survival import SurvivalResult

RESULTS = {"glm": GlmResult, "cox": CoxResult, "kaplan-meier": SurvivalResult}
SURVIVAL = {"label": "cens", "time": "time"}


@cache
def heart():
    return pd.read_csv(Path(__file__).parents[2] / "published" / "heart.csv").drop(columns="test")


@cache
def gbsg2():
    """The 686 patients of the German Breast Cancer Study Group 2."""
    return pd.read_csv(Path(find_spec("lifelines").origin).parent / "datasets" / "gbsg2.csv")


def dealt(frame, count=4):
    return [frame.iloc[rows] for rows in np.array_split(np.arange(len(frame)), count)]


def setup_of(name, frames, data, topology="star", **settings):
    frames, first = frames if isinstance(frames, list) else dealt(frames), int(topology == "star")
    tables = {"course": {"name": name, **settings}, "data": data, "partition": {"scheme": "own"}}
    tables["topology"] = {"family": topology, "n": len(frames) + first}
    return prepare(from_mapping(tables), data=dict(enumerate(frames, first)))


def fitted(name, frames, data, **settings):
    return msgspec.json.decode(simulate(setup_of(name, frames, data, **settings)).result, type=RESULTS[name])


def decoded(name, result):
    """The result of any method on tables."""
    return result_of({"config": {"course": {"name": name}}, **result_entries(name, result)})


def column(result, field):
    """A field of all coefficients, by term."""
    return pd.Series({each.name: getattr(each, field) for each in result.coefficients})


def matrix_of(frame, result):
    """The terms of a result, computed by pandas."""
    flags = pd.get_dummies(frame, prefix_sep="=", dtype=float).assign(**{"(intercept)": 1.0})
    return flags[[each.name for each in result.coefficients]].astype(float)
