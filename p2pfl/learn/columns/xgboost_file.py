"""Writes trees in XGBoost's JSON format: https://xgboost.readthedocs.io/en/stable/tutorials/saving_model.html

Its features are the terms of the design: numbers as they are, and a flag for each category.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec
import numpy as np

from p2pfl.learn.columns.binned_rows import TreeNodes
from p2pfl.learn.columns.design import Design
from p2pfl.learn.columns.site_table import Numbers

__all__ = ["feature_names", "xgboost_model", "xgboost_tree"]

_VERSION = [2, 0, 0]
_NO_PARENT = 2**31 - 1
_LARGEST = (2 - 2**-23) * 2.0**127  # of float32
_OBJECTIVES = {
    "logistic": "binary:logistic",
    "softmax": "multi:softprob",
    "squared": "reg:squarederror",
    "absolute": "reg:absoluteerror",
}


def feature_names(terms: Iterable[str]) -> list[str]:
    """Names that XGBoost accepts: all different, and without `[`, `]`, `<` and control characters.

    >>> feature_names(["mass [g]", "mass (g)", "age=<30"])
    ['mass (g)', 'mass (g)_', 'age=lt30']
    """
    names: dict[str, None] = {}
    for term in terms:
        name = re.sub(r"[\x00-\x1f]", " ", term.replace("[", "(").replace("]", ")").replace("<", "lt"))
        while name in names:
            name += "_"
        names[name] = None
    return list(names)


def xgboost_tree(design: Design, nodes: TreeNodes, root: int, numbers: Numbers) -> dict[str, Any]:
    """One of the trees. `numbers`: (3, nodes) the values, gains and weights."""
    own, layout = nodes.of_root(root), nodes.layout
    values, gains, weights = numbers[:, own].clip(-_LARGEST, _LARGEST).tolist()
    firsts = np.cumsum([0, *(len(each.terms()) for each in design.features)]).tolist()
    left, parents, terms = [-1] * len(own), [_NO_PARENT], [0] * len(own)
    conditions, default_left = [*values], [0] * len(own)
    for at, split in enumerate(nodes.splits[own].tolist()):
        if split < 0:
            continue
        left[at], default_left[at] = len(parents), int(not layout.missing_right[split])
        parents += [at, at]
        column = int(layout.column[split])
        feature, first_right = design.features[column], int(layout.low[split] - layout.starts[column])
        terms[at] = firsts[column] + (0 if feature.values is None else first_right)
        conditions[at] = _above(feature.cuts, first_right - 1) if feature.values is None else 0.5
    return {
        "tree_param": _texts(num_deleted=0, num_feature=firsts[-1], num_nodes=len(own), size_leaf_vector=1),
        "left_children": left,
        "right_children": [each + (each >= 0) for each in left],
        "parents": parents,
        "split_indices": terms,
        "split_conditions": conditions,
        "split_type": [0] * len(own),
        "default_left": default_left,
        "base_weights": values,
        "loss_changes": gains,
        "sum_hessian": weights,
        **{f"categories{part}": [] for part in ("", "_nodes", "_segments", "_sizes")},
    }


def _above(cuts: Sequence[float], place: int) -> float:
    """The first float32 above a cut, since XGBoost sends smaller values to the left. Past the last cut, all are."""
    if place == len(cuts) or cuts[place] >= _LARGEST:
        return _LARGEST
    return float(np.nextafter(np.float32(max(cuts[place], -_LARGEST)), np.float32(_LARGEST)))


def xgboost_model(design: Design, trees: Sequence[dict[str, Any]], loss: str, outputs: int, base: float) -> bytes:
    """The file's content. Tree number i belongs to output i % outputs. `base`: the prediction of a regression at 0."""
    names, classes = feature_names(design.terms()), outputs if loss == "softmax" else 0
    parameters = {"softmax_multiclass_param": _texts(num_class=classes)} if classes else {}
    parameters |= {"reg_loss_param": _texts(scale_pos_weight=1)} if loss in ("logistic", "squared") else {}
    model = {
        "gbtree_model_param": _texts(num_parallel_tree=1, num_trees=len(trees)),
        "iteration_indptr": list(range(0, len(trees) + 1, outputs)),
        "tree_info": [number % outputs for number in range(len(trees))],
        "trees": [{"id": number, **tree} for number, tree in enumerate(trees)],
    }
    learner = {
        "attributes": {},
        "feature_names": names,
        "feature_types": ["float"] * len(names),
        "gradient_booster": {"name": "gbtree", "model": model},
        "learner_model_param": _texts(
            base_score=f"{0.5 if loss == 'logistic' else base:.8E}",  # before 3.1, XGBoost takes 0.5 for more digits
            boost_from_average=0,
            num_class=classes,
            num_feature=len(names),
            num_target=1 if classes else outputs,
        ),
        "objective": {"name": _OBJECTIVES[loss], **parameters},
    }
    return msgspec.json.encode({"learner": learner, "version": _VERSION})


def _texts(**parameters: object) -> dict[str, str]:
    return {name: str(value) for name, value in parameters.items()}
