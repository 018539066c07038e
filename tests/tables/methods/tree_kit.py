"""Courses of trees on frames whose label is `y`, and their rows as XGBoost needs them."""

import msgspec
import numpy as np

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.tables.models.tree_model import TreeEnsemble


def setup_of(frames, task="classification", family="star", **settings):
    """A course with one site for each frame."""
    first = int(family == "star")
    tables = {
        "course": {"name": "boost", "privacy": "masked" if len(frames) > 2 else "plain", **settings},
        "data": {"label": "y", "task": task},
        "partition": {"scheme": "own"},
        "topology": {"family": family, "n": len(frames) + first},
    }
    return prepare(from_mapping(tables), data=dict(enumerate(frames, first)))


def table_of(frame):
    return setup_of([frame], min_rows=0).tables[1]


def model_of(result):
    return msgspec.json.decode(result, type=TreeEnsemble)


def bin_numbers(design, table):
    """The matrix of the design, with the number of each value's bin in place of the value."""
    x, terms = design.matrix(table), design.terms()
    for feature in design.features:
        if feature.values is None:
            column = x[:, terms.index(feature.name)]
            column[:] = np.where(np.isnan(column), np.nan, np.searchsorted(feature.cuts, column))
    return x
