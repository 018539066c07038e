"""Writes trees in XGBoost's JSON format: https://xgboost.readthedocs.io/en/stable/tutorials/saving_model.html

Its features are the terms of the design: numbers as they are, and a flag for each category.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec
import numpy as np

from p2pfl.data.site_table import Numbers
from p2pfl.tables.models.binned_rows import TreeNodes
from p2pfl.tables.variables.design import Design

__all__ = ["feature_names", "term_splits", "xgboost_model", "xgboost_tree"]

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


def term_splits(design: Design, nodes: TreeNodes, own: Sequence[int]) -> Iterator[tuple[int, int, float, bool]]:
    """The splits of the tree with the nodes `own`: the place there, the term, its cut, and whether NaN goes right.

    Rows above the cut go right. Split number i has its children at the places 2i + 1 and 2i + 2.
    """
    layout, firsts = nodes.layout, np.cumsum([0, *(len(each.terms()) for each in design.features)]).tolist()
    for at, split in enumerate(nodes.splits[own].tolist()):
        if split < 0:
            continue
        column = int(layout.column[split])
        feature, first_right = design.features[column], int(layout.low[split] - layout.starts[column])
        if feature.values is None:
            yield at, firsts[column], [*feature.cuts, np.inf][first_right - 1], bool(layout.missing_right[split])
        else:
            yield at, firsts[column] + first_right, 0.5, False


def xgboost_tree(design: Design, nodes: TreeNodes, root: int, numbers: Numbers) -> dict[str, Any]:
    """One of the trees. `numbers`: (3, nodes) the values, gains and weights."""
    own = nodes.of_root(root)
    values, gains, weights = numbers[:, own].clip(-_LARGEST, _LARGEST).tolist()
    left, parents, terms = [-1] * len(own), [_NO_PARENT], [0] * len(own)
    conditions, default_left = [*values], [0] * len(own)
    for at, term, cut, missing_right in term_splits(design, nodes, own):
        left[at], terms[at], conditions[at], default_left[at] = len(parents), term, _above(cut), int(not missing_right)
        parents += [at, at]
    return {
        "tree_param": _texts(num_deleted=0, num_feature=len(design.terms()), num_nodes=len(own), size_leaf_vector=1),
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


def _above(cut: float) -> float:
    """The first float32 above a cut, since XGBoost sends smaller values to the left."""
    return float(np.nextafter(np.float32(min(max(cut, -_LARGEST), _LARGEST)), np.float32(_LARGEST)))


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
