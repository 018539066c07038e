"""Courses with noise on frames whose label is `y`, and a way to run them without messages."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import polars as pl

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.runs.method_results import result_entries, result_of
from p2pfl.privacy.account import Account
from p2pfl.privacy.ledger import PrivacyLedger
from p2pfl.privacy.noise import Keyed
from p2pfl.sums.protocols.exact import Total
from p2pfl.tables.methods.noisy import regression
from p2pfl.tables.sums.noisy import NoisyAnswers

SITES = 3


def listing(frame, label="y", classes=True):
    """The table [data] that calls the ranges and values of a frame public."""
    data = {"label": label, "ranges": {}, "categories": {}, "task": "classification" if classes else "regression"}
    for column in frame:
        values = sorted(map(str, column.drop_nulls().unique()))
        if column.name == label and classes:
            data["labels"] = values
        elif column.dtype.is_numeric():
            data["ranges"][column.name] = [float(column.min()), float(column.max())]
        else:
            data["categories"][column.name] = values
    return data


def tables_of(name, data, epsilon=1.0, family="star", kind="", **settings):
    """`family`: that of the topology; `kind`: that of `glm`."""
    settings |= {"family": kind} if kind else {}
    return {
        "course": {"name": name, "server_trains": family == "star", **settings},
        "data": data,
        "partition": {"scheme": "own"},
        "topology": {"family": family, "n": SITES},
        "privacy": {"mode": "ddp", "unit": "example", "epsilon": epsilon},
    }


def dealt(frame):
    return {seat: frame.gather_every(SITES, seat) for seat in range(SITES)}


def setup_of(name, frame, data=None, epsilon=1.0, family="star", **settings):
    """A course of three sites, of which the first adds."""
    return prepare(
        from_mapping(tables_of(name, data or listing(frame), epsilon, family, **settings)), data=dealt(frame)
    )


def answers_of(setup, seed=0, journal=None):
    """The method, and the side of each site, with noise that follows from the seed."""
    method = setup.roles(min(setup.tables), Inline())[0].method
    account = lambda seat: Account(PrivacyLedger(""), setup.budgets.plan(seat))  # noqa: E731
    source = lambda seat: Keyed(f"{seed} {seat}".encode().ljust(32))  # noqa: E731
    return method, [
        NoisyAnswers(method, table, account(seat), journal, None, source(seat)) for seat, table in setup.tables.items()
    ]


async def total_of(sites, question):
    shares = [(await site.answer(question.history, question.content)).counts for site in sites]
    return Total({name: sum(share[name] for share in shares) for name in shares[0]}, {})


def result(setup, seed=0):
    """The result of a course."""

    async def run():
        method, sites = answers_of(setup, seed)
        question = method.start()
        while not isinstance(question, bytes):
            question = method.advance(question.state, await total_of(sites, question))
        return question

    return result_of(result_entries(setup.config.course.name, asyncio.run(run())))


def table_of(frame):
    tables = {"course": {"name": "statistics", "privacy": "plain", "min_rows": 0}, "topology": {"n": 2}}
    return prepare(from_mapping(tables | {"partition": {"scheme": "own"}}), data={1: frame}).tables[1]


TRUE = {"(intercept)": -1.0, "a": 0.6, "b": -0.02, "flag": 0.5, "arm=low": -0.4, "arm=mid": 0.0}
STUDY = {
    "label": "y",
    "ranges": {"a": [-4, 4], "b": [-100, 100], "flag": [0, 1]},
    "categories": {"arm": ["high", "low", "mid"]},
}


def study(family, rows, seed):
    """A frame with the coefficients TRUE, and its table [data]. The errors of a `skewed` one are exponential."""
    draws = np.random.default_rng(seed)
    a, arm = draws.normal(size=rows), draws.choice(["high", "low", "mid"], rows, p=[0.5, 0.3, 0.2])
    b, flag = 20 * (0.5 * a + draws.normal(size=rows)), draws.random(rows) < 0.3
    linear = -1.0 + 0.6 * a - 0.02 * b + 0.5 * flag - 0.4 * (arm == "low")
    y = {
        "binomial": lambda: np.where(draws.random(rows) < 1 / (1 + np.exp(-linear)), "yes", "no"),
        "gaussian": lambda: linear + draws.normal(size=rows),
        "skewed": lambda: linear + draws.exponential(size=rows) - 1,
        "poisson": lambda: draws.poisson(np.exp(linear)),
    }[family]()
    frame = pl.DataFrame({"a": a, "b": b, "flag": flag.astype(int), "arm": arm, "y": y})
    if family == "binomial":
        return frame, STUDY | {"labels": ["no", "yes"]}
    return frame, STUDY | {"ranges": STUDY["ranges"] | {"y": [0, 10] if family == "poisson" else [-8, 8]}}


def setups_of(tables, frames):
    """A course for each frame of one length. Reading them as one is faster; with noise, each cell is read alone."""
    setup = prepare(from_mapping(tables), 0, data={0: pl.concat(frames)})
    for places in np.arange(sum(map(len, frames))).reshape(len(frames), -1):
        yield replace(setup, tables={seat: setup.tables[0].take(places[seat::SITES]) for seat in range(SITES)})


def study_setups(family, rows, studies, epsilon):
    """The course of each study."""
    for first in range(0, studies, 20):
        frames, (data, *_) = zip(*(study(family, rows, seed) for seed in range(studies)[first:][:20]), strict=True)
        yield from setups_of(tables_of("glm", data, epsilon, kind=family.replace("skewed", "gaussian")), frames)


def unmeasured(setup, seed):
    """The result of `glm` without its metrics, which it asks for when the coefficients are final."""
    with patch.object(regression, "measured", lambda *_, **__: ()):
        return result(setup, seed)


def coverage(family, rows, studies, epsilon=1.0):
    """Two arrays (studies, terms): whether an interval has the true coefficient, and whether it is given."""
    found = []
    for seed, setup in enumerate(study_setups(family, rows, studies, epsilon)):
        model = result(setup, seed) if seed < 20 else unmeasured(setup, seed)
        given = {each.name: each for each in model.coefficients if each.low is not None}
        found.append(
            [
                (name in given and given[name].low <= true <= given[name].high, name in given)
                for name, true in TRUE.items()
            ]
        )
    return np.array(found).transpose(2, 0, 1)
