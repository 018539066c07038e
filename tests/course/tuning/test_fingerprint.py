"""The hash of an object changes with everything that it uses, and with nothing else."""

import pytest

from p2pfl.course.tuning.fingerprint import fingerprint
from p2pfl.course.tuning.record import UNKNOWN

pytestmark = pytest.mark.slow
CELL = """
import abc, copy, dataclasses, enum, functools, logging, re, types, typing
from random import shuffle
import numpy as np, pandas as pd, torch
import torch.nn.functional as F
RATE, UNUSED, NAMES = 0.1, 100, {"a", "b", "c"}
WEIGHTS, TABLE = torch.tensor([1.5, 2.0]), pd.DataFrame({"a": [7, 8], "b": ["p", "q"]})
ARGS, LOG, WORD = types.SimpleNamespace(mu=0.3), logging.getLogger("mine"), re.compile("w+")
DEVICE, LOSS, ROWS = torch.device("cpu"), torch.nn.CrossEntropyLoss(label_smoothing=0.25), np.arange(12)
class Mode(enum.Enum):
    FAST = 31
@dataclasses.dataclass(slots=True)
class Options(abc.ABC):
    depth: typing.Optional[int] = 41
    sizes: list[int] | None = dataclasses.field(default_factory=list)
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
    @property
    def width(self):
        return 51
@functools.cache
def cached():
    return 61
@torch.no_grad()
def helper(x):
    return [x * RATE for _ in range(71)] or helper(x)
def make(scale):
    def fit(x, epochs=81, *, more):
        import math
        shuffle(x)  # a comment
        return helper(x) + scale, cached(), Net().eval(), Options(), Mode, F.relu, copy.deepcopy
    fit.uses = lambda: (NAMES, WEIGHTS, TABLE, ARGS, LOG, WORD, DEVICE, LOSS, ROWS)
    return fit
fit = functools.partial(make(91), more=95)
"""


def of(cell):
    exec(cell, space := {"__name__": "__main__"})
    return fingerprint(space["fit"])


@pytest.mark.parametrize(
    "old", ["0.1", "1.5", "7, 8", "0.3", "0.25", "12", "31", "41", "51", "61", "71", "81", "91", "95"]
)
def test_every_value_that_a_function_uses_counts(old):
    assert of(CELL.replace(old, old + "1")) != of(CELL)


def test_code_counts_but_not_comments_lines_or_other_globals():
    assert not of(CELL).startswith(UNKNOWN)
    assert of("\n\n" + CELL.replace("a comment", "another").replace("100", "200")) == of(CELL)
    assert of(CELL.replace("+ scale", "- scale")) != of(CELL)
    assert of(CELL.replace("F.relu", "F.gelu")) != of(CELL)


@pytest.mark.parametrize("line", ["globals()['RATE']", "import tests.sweeps", "from . import random"])
def test_code_that_may_use_more_than_it_names_is_unknown(line):
    assert of(f"def fit():\n    {line}").startswith(UNKNOWN)


def test_a_dataclass_counts_with_its_defaults():
    cell = "import dataclasses\n@dataclasses.dataclass\nclass Rates: lr: float = 0.1\ndef fit(): return Rates()"
    assert not of(cell).startswith(UNKNOWN)
    assert of(cell) == of(cell) != of(cell.replace("0.1", "0.2"))
