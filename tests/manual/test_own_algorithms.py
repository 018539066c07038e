"""The algorithms that the manual shows, against loops that are written from their papers and use nothing of p2pfl."""

from collections import Counter
from pathlib import Path

import pytest
import torch
from torch.nn.functional import cross_entropy

import p2pfl
from p2pfl.errors import ConfigError
from tests.manual.test_docs import blocks

pytestmark = pytest.mark.slow

ROUNDS, STEPS, LR = 6, 3, 0.07  # not the default rate, which a script never sees
EQUAL, UNEQUAL = (12,) * 5, (5, 60, 10, 30, 8)
START = torch.linspace(-0.2, 0.2, 15)
EXAMPLE = Path(__file__).parents[2] / "examples" / "own_algorithm.py"


def rows_of(site, sizes):
    draws = torch.Generator().manual_seed(site)
    y = torch.where(torch.arange(sizes[site]) < 3, torch.arange(sizes[site]), site % 3)  # mostly one class
    return torch.randn(sizes[site], 4, generator=draws), y


def new_model():
    model = torch.nn.Linear(4, 3)
    torch.nn.utils.vector_to_parameters(START.clone(), model.parameters())
    return model


def loss_at(w, rows):
    return cross_entropy(rows[0] @ w[:12].view(3, 4).T + w[12:], rows[1])


def descended(w, rows, added=lambda w: 0):
    for _ in range(STEPS):
        w = w - LR * (torch.func.grad(loss_at)(w, rows) + added(w))
    return w


def cohorts(sizes, many):
    """The choice of the manual's sampler: those that were asked longest ago."""
    last = dict.fromkeys(range(len(sizes)), -1)
    for round in range(ROUNDS):
        cohort = sorted(last, key=last.get)[:many]
        last |= dict.fromkeys(cohort, round)
        yield cohort


def mean(vectors, sizes):
    return sum(sizes[site] * vector for site, vector in vectors.items()) / sum(sizes[site] for site in vectors)


def scaffold(sizes, many):
    """Karimireddy et al. 2020, algorithm 1 with option II. The total weight is estimated as the manual says."""
    x, controls, seen = START, torch.zeros(len(sizes), 15), []
    for cohort in cohorts(sizes, many):
        total = len(sizes) * sum(seen) / len(seen) if seen else 1
        common, models = torch.tensor(sizes).float() @ controls / total, {}
        for site in cohort:
            models[site] = descended(x, rows_of(site, sizes), lambda w, fix=common - controls[site]: fix)
            controls[site] += (x - models[site]) / (STEPS * LR) - common
            seen.append(sizes[site])
        x = mean(models, sizes)
    return x


def fedacg(sizes, many):
    """Kim et al. 2024, algorithm 1, with lambda = 0.85 and beta = 0.5."""
    x, momentum = START, 0
    for cohort in cohorts(sizes, many):
        ahead = x + 0.85 * momentum
        ends = {site: descended(ahead, rows_of(site, sizes), lambda w, to=ahead: 0.5 * (w - to)) for site in cohort}
        momentum = 0.85 * momentum + mean(ends, sizes) - ahead
        x = x + momentum
    return x


def probe(sizes, many):
    """It has no paper: the server's step is half the mean loss of the cohort."""
    x = START
    for cohort in cohorts(sizes, many):
        step = sum(loss_at(x, rows_of(site, sizes)) for site in cohort) / many / 2
        x = x + step * (mean({site: descended(x, rows_of(site, sizes)) for site in cohort}, sizes) - x)
    return x


def fedavg_with_equal_weights(sizes):
    x = START
    for _ in range(ROUNDS):
        x = all_descended(x.expand(len(sizes), -1), sizes).mean(0)
    return x


def all_descended(models, sizes):
    return torch.stack([descended(w, rows_of(site, sizes)) for site, w in enumerate(models)])


def on_ring(models):
    return (models.roll(1, 0) + models + models.roll(-1, 0)) / 3


def on_ring_by_rows(models, sizes):
    rows = torch.tensor(sizes, dtype=torch.float32)
    around, mixed = on_ring(rows), models.clone()
    for side in (1, -1):
        weights = rows.roll(side) / 3 / torch.maximum(around, around.roll(side))
        mixed += weights[:, None] * (models.roll(side, 0) - models)
    return mixed


def tracking(sizes):
    """Nedić et al. 2017, adapt-then-combine, with a round's change in place of a gradient step."""
    x, tracked, before = START.expand(len(sizes), -1), torch.zeros(len(sizes), 15), 0
    for _ in range(ROUNDS):
        change = all_descended(x, sizes) - x
        tracked, before = on_ring_by_rows(tracked, sizes) + change - before, change
        x = on_ring_by_rows(x + tracked, sizes)
    return x


def combine_then_adapt(sizes):
    x = START.expand(len(sizes), -1)
    for _ in range(ROUNDS):
        x = all_descended(on_ring(x), sizes)
    return x


@pytest.fixture
def named(tmp_path):
    """Writes the code of the page that has a name, and gives its import path."""

    def path_of(name):
        if name == "FEDACG":
            return f"{EXAMPLE}:{name}"
        mark = {"STAR": "rounds_from", "RING": "rounds_from", "longest_ago": "def longest_ago"}.get(
            name, f"\n{name} = "
        )
        file = tmp_path / f"{name.lower()}.py"
        file.write_text("\n\n".join(each for each in blocks("docs/how-to/extending.md", "python") if mark in each))
        return f"{file}:{name}"

    return path_of


def as_course(settings, sizes, first_seat, rounds=ROUNDS, **more):
    data = {first_seat + site: rows_of(site, sizes) * 2 for site in range(len(sizes))}
    usual = {"topology.n": first_seat + len(sizes), "partition.scheme": "own", "data.standardise": False}
    usual |= {"train.epochs": STEPS, "train.batch_size": 64, "train.lr": LR}
    return p2pfl.simulate(model=new_model(), data=data, rounds=rounds, settings=usual | settings, **more)


def with_server(named, name, sizes, many):
    settings = {"course.name": named(name), "course.fraction": many / len(sizes), "course.evaluate": "none"}
    if many < len(sizes):
        settings["course.sampler"] = named("longest_ago")
    return settings | ({"course.pull": 0.5} if name == "FEDACG" else {})


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=0)


WITH_SERVER = {"CONTROLLED": scaffold, "FEDACG": fedacg, "PROBE": probe}
SITES = pytest.mark.parametrize(("sizes", "many"), [(EQUAL, 2), (UNEQUAL, 5), (UNEQUAL, 2)])


@SITES
@pytest.mark.parametrize("name", WITH_SERVER)
def test_an_algorithm_with_a_server_equals_its_loop(named, name, sizes, many):
    outcome = as_course(with_server(named, name, sizes, many), sizes, 1)
    assert_close(outcome.params, WITH_SERVER[name](sizes, many))


def test_the_roles_of_a_star_equal_their_loop(named):
    assert_close(as_course({"course.name": named("STAR")}, UNEQUAL, 1).params, fedavg_with_equal_weights(UNEQUAL))


@pytest.mark.parametrize(("name", "loop"), [("TRACKING", tracking), ("RING", combine_then_adapt)])
def test_an_algorithm_on_a_ring_equals_its_loop(named, name, loop):
    outcome = as_course({"course.name": named(name), "topology.family": "ring"}, UNEQUAL, 0)
    assert_close(torch.stack([outcome.own[seat] for seat in range(5)]), loop(UNEQUAL))


@pytest.mark.parametrize("summed", [', summed=("control",)', ""], ids=["summed", "plain"])
def test_a_sum_by_share_is_right_without_rescale(named, summed):
    settings = with_server(named, "CONTROLLED", UNEQUAL, 2)
    file = Path(settings["course.name"].rpartition(":")[0])
    code = file.read_text().replace("def rescale(", "def _unused(")
    file.write_text(code.replace(', summed=("control",)', summed))
    assert_close(as_course(settings, UNEQUAL, 1).params, scaffold(UNEQUAL, 2))
    assert_close(as_script(settings, UNEQUAL), scaffold(UNEQUAL, 2).expand(5, -1))


def test_scaffold_stays_right_when_a_client_is_gone(named, tmp_path):
    """The control of the lost client would pull the model towards its rows for ever."""
    (trace := tmp_path / "trace.csv").write_text("2,0.5,0")
    settings = {"course.evaluate": "none", "availability.trace": str(trace), "course.rejoin_seconds": 1}
    own, ours = (
        as_course(settings | {"course.name": name}, UNEQUAL, 1, 20) for name in (named("CONTROLLED"), "scaffold")
    )
    counts = Counter(done.participants for done in own.rounds)
    assert counts[5] and counts[4] > 5
    assert_close(own.params, ours.params)


def script(sizes):
    """Gives the final model of its site."""
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    with p2pfl.Group() as group:
        x, y = rows_of(group.index, sizes)
        for round in group.rounds(model, ROUNDS, local=[optimizer]):
            for _ in range(STEPS):
                optimizer.zero_grad()
                cross_entropy(model(x), y).backward()
                optimizer.step()
            round.average(len(x))
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach()


def as_script(settings, sizes):
    outcome = p2pfl.simulate(lambda: script(sizes), nodes=len(sizes), settings={"unmasked": True, **settings})
    return torch.stack(outcome.results)


@pytest.mark.parametrize("many", [5, 2])
@pytest.mark.parametrize("name", ["CONTROLLED", "FEDACG"])
def test_a_script_on_a_star_equals_the_loop(named, name, many):
    found = as_script(with_server(named, name, UNEQUAL, many), UNEQUAL)
    assert_close(found, WITH_SERVER[name](UNEQUAL, many).expand(5, -1))


def test_a_script_on_a_ring_tracks_gradients(named):
    settings = {"course.name": named("TRACKING"), "topology.family": "ring"}
    assert_close(as_script(settings | {"course.finish": "own"}, UNEQUAL), tracking(UNEQUAL))


@pytest.mark.parametrize(
    ("name", "cause"), [("PROBE", "measures a loss"), ("STAR", r"course\."), ("RING", r"course\.")]
)
def test_the_other_examples_refuse_a_script(named, name, cause):
    with pytest.raises(ConfigError, match=cause):
        as_script({"course.name": named(name)}, UNEQUAL)
