"""A model whose mean shows who is in it. It has four equal parts, one for each fragment of a loop with overlap.

In each part, a member trains only its own entry of the marks. A `matrix` is large enough to be quantized, and to take
time on a limited link.
"""

import numpy as np

PARTS = 4
MARKS = 16  # more than any group has members


def new_model(plan, value):
    model = {}
    for part in range(PARTS):
        model[f"{part} marked weights"] = np.full(MARKS, value)
        if plan.has_matrices:
            model[f"{part} matrix"] = np.full((32, 32), value, np.float32)
    return model


def train(model, member, token):
    for part in range(PARTS):
        model[f"{part} marked weights"][member] += token
        if f"{part} matrix" in model:
            model[f"{part} matrix"][member] += token


def marks_of(model):
    return np.stack([model[f"{part} marked weights"] for part in range(PARTS)])


def as_lists(model):
    return [np.ravel(model[name]).tolist() for name in sorted(model)]
