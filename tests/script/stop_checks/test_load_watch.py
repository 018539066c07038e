"""An optimizer's own copy of the weights is named, its cure works, and healthy training hears nothing."""

import copy
import io
import weakref
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import ASGD, LBFGS, SGD, Adam

from p2pfl import PolicyError
from p2pfl.script.stop_checks.watching.load_watch import LoadWatch, TrainingFacts
from tests.peer_protocol.members import Hosts
from tests.script.stop_checks import optimizers as ways

pytestmark = pytest.mark.slow


def foreign(kind, **settings):
    """As from another library, since the classes of torch.optim are trusted."""
    return partial(type("Foreign", (kind,), {"__module__": __name__}), **settings)


COPIES = {  # how it is made, and the words for its copy
    "masters": (partial(ways.Masters, kind=Adam, lr=0.01), "master weights"),
    "masters by hand": (partial(ways.MastersByHand, lr=0.2), "master weights"),
    "scaled masters by hand": (partial(ways.MastersByHand, lr=0.01, scaled=True), "master weights"),
    "masters in the state": (partial(ways.WithState, rule=ways.master, lr=0.2), "master weights"),
    "lookahead": (partial(ways.Lookahead, kind=Adam, lr=0.01), "slow weights"),
    "lookahead in the state": (partial(ways.WithState, rule=ways.slow, lr=0.2), "['z']"),
    "schedule-free": (partial(ways.WithState, rule=ways.schedule_free, lr=0.2), "['z']"),
}
HEALTHY = {
    "sgd": partial(SGD, lr=2),  # nearly solves it in one step
    "asgd": partial(ASGD, lr=0.5),
    "lbfgs": foreign(LBFGS, max_iter=3),
    "adam": foreign(Adam, lr=0.05),
    "momentum": foreign(SGD, lr=0.5, momentum=0.5, weight_decay=0.1),
    "by hand": partial(ways.ByHand, lr=2),
    "scaled by hand": partial(ways.ByHand, lr=0.05, scaled=True),
    "projected": partial(ways.Projected, lr=0.5),
    "moving average": partial(ways.WithState, rule=ways.moving_average, lr=0.5),
    "snapshot": partial(ways.WithState, rule=ways.snapshot, lr=0.5),
    "anchor": partial(ways.WithState, rule=ways.anchor, lr=0.5),
}


class Site:
    def __init__(self, model, make, x, y):
        self.model, self.x, self.y = copy.deepcopy(model), x, y
        self.optimizer = make(self.model.parameters())

    def loss(self):
        self.model.zero_grad()
        loss = (self.model(self.x) - self.y).square().mean()
        loss.backward()
        return loss

    def train(self, steps=5):
        for _ in range(steps):
            self.optimizer.step(self.loss)


def two_sites(make, *, has_converged=False):
    torch.manual_seed(5)
    model = nn.Linear(8, 4, bias=False)
    x = torch.randn(2, 64, 8)
    y = x @ torch.randn(2, 8, 4) * 0.4
    if has_converged:
        model.weight.data.copy_(torch.linalg.lstsq(x.flatten(0, 1), y.flatten(0, 1)).solution.T)
    return [Site(model, make, *data) for data in zip(x, y, strict=True)]


def warnings_of(sites, train, *, is_state_dict=False, rounds=8):
    """Those of the first site, in FedAvg."""
    watch, found = LoadWatch(), []
    for _ in range(rounds):
        mean = sum(site.model.weight.detach() for site in sites) / len(sites)
        for _ in range(2):  # as at the end of one round and at the start of the next
            with watch.loading(sites[0].model.state_dict(keep_vars=not is_state_dict)):
                for site in sites:
                    site.model.weight.data.copy_(mean)
        for site in reversed(sites):
            train(site)
        found.append(watch.end_training().undoing)
    return ["; ".join(each) for each in found if each]


@pytest.mark.parametrize("name", COPIES)
def test_a_copy_is_named(name):
    make, words = COPIES[name]
    warning, *_ = warnings_of(two_sites(make), Site.train)
    assert "optimizer" in warning
    assert "'weight'" in warning
    assert words in warning


@pytest.mark.parametrize("name", ["masters", "lookahead", "schedule-free"])
def test_a_copy_is_found_through_a_state_dict(name):
    assert warnings_of(two_sites(COPIES[name][0]), Site.train, is_state_dict=True)


@pytest.mark.parametrize(
    ("name", "steps"),
    [("masters", 1), ("masters by hand", 1), ("schedule-free", 1), ("lookahead", 33)],
)
def test_a_copy_is_found_in_the_second_round_of_any_length(name, steps):
    assert warnings_of(two_sites(COPIES[name][0]), partial(Site.train, steps=steps), rounds=2)


def test_a_long_round_is_not_taken_for_a_long_step():
    """Sites that mostly agree move much further in a round than the mean moves them."""
    sites = two_sites(partial(ways.MastersByHand, lr=0.001, scaled=True))
    for site in sites:
        site.y += 0.5 * site.x[:, :4].sum(1, keepdim=True)
    assert warnings_of(sites, partial(Site.train, steps=100), rounds=2)


@pytest.mark.parametrize("has_converged", [False, True])
@pytest.mark.parametrize("name", COPIES)
def test_both_cures_end_the_warning(name, has_converged):
    make, _ = COPIES[name]

    def copying(site):
        site.optimizer.cure()
        site.train()

    def building(site):
        site.optimizer = make(site.model.parameters())
        site.train()

    for train in (copying, building):
        assert not warnings_of(two_sites(make, has_converged=has_converged), train)


@pytest.mark.pairings
@pytest.mark.parametrize("has_converged", [False, True])
@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_training_may_return_to_its_old_weights(name, has_converged):
    for steps in (1, 5, 12):
        assert not warnings_of(two_sites(HEALTHY[name], has_converged=has_converged), partial(Site.train, steps=steps))


def test_a_closed_form_fit_is_healthy():
    def fit(site):
        for _ in range(4):
            site.loss()
            rows = torch.randperm(64)[:40]
            site.model.weight.data.copy_(torch.linalg.lstsq(site.x[rows], site.y[rows]).solution.T)

    assert not warnings_of(two_sites(SGD), fit)


def test_a_pull_after_every_step_is_the_users_wish():
    def train(site):
        for _ in range(5):
            site.train(1)
            site.model.weight.data.lerp_(getattr(site, "personal", torch.zeros(4, 8)), 0.3)
        site.personal = site.model.weight.detach().clone()

    assert not warnings_of(two_sites(HEALTHY["asgd"]), train)


def watching(model):
    watch = LoadWatch()
    with watch.loading(dict(model.named_parameters())):
        pass
    return watch


@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # within torch.compile
def test_a_watched_module_can_be_copied_saved_and_compiled():
    model = nn.Linear(8, 4)
    watch = watching(model)
    torch.save(model, file := io.BytesIO())
    assert b"p2pfl" not in file.getvalue()
    assert not copy.deepcopy(model).weight._backward_hooks
    torch.compile(model, backend="eager", fullgraph=True)(torch.ones(8)).sum().backward()
    torch.compile(SGD(model.parameters()).step, backend="eager")()
    assert watch.end_training() == TrainingFacts(has_hooks=True)


@pytest.mark.parametrize("end", [LoadWatch.close, LoadWatch.end_training, None])
def test_nothing_is_left_behind(end):
    model = nn.Linear(8, 4)
    watch = watching(model)
    assert model.weight._backward_hooks
    if end is None:
        watch = None
    else:
        end(watch)
    assert not model.weight._backward_hooks
    weight = weakref.ref(model.weight)
    del model, watch
    assert weight() is None


@pytest.mark.smoke
def test_sparse_gradients_lazy_layers_and_new_sizes_do_no_harm():
    model = nn.Embedding(8, 4, sparse=True)
    watch = watching(model)
    model(torch.arange(3)).sum().backward()
    SGD([*nn.LazyLinear(2).parameters(), model.weight]).step()
    model.weight.data = torch.zeros(2, 4)
    assert watch.end_training() == TrainingFacts(has_hooks=True)


@pytest.mark.smoke
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("form", [lambda model: model, nn.Module.state_dict, lambda model: [*model.parameters()]])
async def test_a_group_stops_only_the_member_with_a_copy(form, overlap):
    sites = two_sites(COPIES["masters"][0])[0], two_sites(Adam)[1]

    async def program(group, number):
        async for round in group.rounds(form(sites[number].model), 6, overlap=overlap):
            sites[number].train()
            await round.average()

    hosts = Hosts(2, masked=False)
    for number in range(2):
        hosts.start(number, program)
    with pytest.raises(PolicyError, match="master weights"):
        await hosts.tasks[0]
    assert not hosts.tasks[1].done()
    await hosts.kill(1)
    assert not any(site.model.weight._backward_hooks for site in sites)


@pytest.mark.parametrize(("inputs", "targets", "rate", "has_diverged"), [(16, 1, 0.1, True), (1, 1000, 2, False)])
def test_long_steps_have_diverged_only_if_they_turn_back_and_grow(inputs, targets, rate, has_diverged):
    site = two_sites(partial(SGD, lr=rate))[0]
    site.x, site.y = site.x * inputs, site.y * targets
    watch = watching(site.model)
    site.train()
    assert watch.end_training().has_diverged == has_diverged
