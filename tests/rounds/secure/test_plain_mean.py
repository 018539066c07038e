"""With default settings, every masked sum of updates gives the plain mean, and tells a site that it cannot hide."""

from dataclasses import replace

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import ConfigError, CourseError
from p2pfl.learn.bare_model import BareModel
from p2pfl.learn.first_model import FirstModel
from p2pfl.node.events import RoundEnded, UpdateMissing
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.secure.cuts import SumDominated
from p2pfl.rounds.secure.masked_client import SecretTrainer
from p2pfl.rounds.secure.masked_server import SecureAggregation
from p2pfl.rounds.secure.shares_client import ThresholdTrainer
from p2pfl.rounds.secure_settings import SecAggSpec
from p2pfl.rounds.server.wrappers.noisy import check_model
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.masked.messages import Mask, MaskedExtents, MeasureExtents, Share, Shares
from p2pfl.sums.sliced import slicing
from p2pfl.sums.trees.updates import TensorSpan
from tests.rounds.secure.test_combinations import tapped
from tests.rounds.secure.test_masked_server import failing, fedavg, plain

pytestmark = pytest.mark.slow
PEERS = {"coordinator": "elect", "server_trains": True}
SIZES = (12, 40, 300, 90, 20)
DEAD = slice(0, 4)


def network():
    """Half of its channels are dead, as in pretrained networks: no gradient reaches them, and their variance is 0."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))
    with torch.no_grad():
        net[0].weight[DEAD], net[1].weight[DEAD], net[1].bias[DEAD] = 0, 0, -1
        net[1].running_var[DEAD] = torch.tensor([0, 0, 1e-20, 1e-9])
    return net


def fine_tuned(tables=None, **course):
    generator = torch.Generator().manual_seed(1)
    inputs = [100 * torch.randn(size, 6, generator=generator) for size in SIZES]
    given = {
        "course": {"name": "fedavg", "rounds": 2, "server_trains": True} | course,
        "topology": {"n": len(SIZES)},
        "partition": {"scheme": "own"},
        "data": {"standardise": False},
        "train": {"optimizer": "Adam", "lr": 1e-3, "steps": 3},
    }
    if course.get("name") == "dpsgd":
        del given["course"]["server_trains"]
        given["topology"]["family"] = "full"
    data = {seat: (x, (x[:, 0] > 0).long(), x, (x[:, 0] > 0).long()) for seat, x in enumerate(inputs)}
    return p2pfl.simulate(given | (tables or {}), model=network(), data=data).module().state_dict()


def assert_sound(state):
    first = network().state_dict()
    assert (state["1.running_var"] >= 0).all()
    for name in ("0.weight", "1.weight", "1.bias"):
        assert state[name][DEAD].numpy().tobytes() == first[name][DEAD].numpy().tobytes()


@pytest.mark.parametrize(
    "course",
    [
        {"privacy": "secagg"},
        {"privacy": "additive"},
        {"privacy": "threshold"},
        {"privacy": "secagg+consistency", **PEERS},
        {"privacy": "secagg+consistency", **PEERS, "sliced": True},
        {"privacy": "secagg-hood", "name": "dpsgd"},
    ],
    ids=["server", "additive", "threshold", "peers", "slices", "gossip"],
)
def test_fine_tuning_under_masks_gives_the_plain_model(course, monkeypatch):
    if course.pop("sliced", False):
        monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    first, masked, unmasked = network().state_dict(), fine_tuned(**course), fine_tuned(**course | {"privacy": "plain"})
    assert_sound(masked)
    for name in ("0.weight", "1.weight", "1.running_mean", "1.running_var", "3.weight"):
        assert (masked[name] - unmasked[name]).norm() < 1e-4 * (unmasked[name] - first[name]).norm(), name


@pytest.mark.parametrize("bounds", [{"bits": 8}, {"clip": 1.0, "most_examples": 50, "bits": 16}])
def test_bounds_that_a_course_sets_break_no_model(bounds):
    assert_sound(fine_tuned(privacy="secagg", secagg=bounds))


def test_the_shifted_model_after_a_lost_sum_makes_no_variance_negative(monkeypatch):
    collect = SecureAggregation.collect

    async def after_a_lost_sum(self, *arguments):
        self._revealing = True
        return await collect(self, *arguments)

    monkeypatch.setattr(SecureAggregation, "collect", after_a_lost_sum)
    assert_sound(fine_tuned({"train": {"lr": 1e-4, "steps": 60}}, privacy="secagg"))


@pytest.mark.smoke
def test_sites_that_change_nothing_lose_no_round():
    """Their updates repeat, which a site refuses for any update but zero."""
    module = nn.Linear(6, 2)
    rows = (torch.zeros(8, 6), torch.zeros(8).long())
    module.bias.requires_grad = False  # the inputs are 0, so the weight has no gradient either
    course = {"name": "fedavg", "rounds": 4, "privacy": "secagg", "server_trains": True}
    given = {"course": course, "topology": {"n": 3}, "partition": {"scheme": "own"}, "data": {"standardise": False}}
    outcome = p2pfl.simulate(given, model=module, data=dict.fromkeys(range(3), 2 * rows))
    assert [each.participants for each in outcome.rounds] == [3, 3, 3, 3]
    assert torch.equal(outcome.module().weight, module.weight)


@pytest.mark.smoke
def test_the_tensors_of_a_part_of_the_model_keep_their_own_ranges():
    model = p2pfl.prepare(
        p2pfl.from_mapping({"course": {"name": "fedavg"}, "model": {"name": "mlp", "hidden": [5]}})
    ).model
    weight, bias, *_ = (entry.name for entry in model.layout.entries)
    first = (TensorSpan(64 * 5, is_wide=False), TensorSpan(5, is_wide=True, is_trained=True))
    assert Payload(model, params=325).of_tensors({weight, bias}).spans == first
    assert Payload(model, control=model.layout.numel).spans == 2 * Payload(model).spans
    assert Payload(model, counts=70_001).spans[-1].is_wide
    assert not Payload(model, counts=70_001).bounded(counts=1.0).spans[-1].is_wide


@pytest.mark.parametrize(("privacy", "kind"), [("secagg+consistency", SecretTrainer), ("threshold", ThresholdTrainer)])
def test_the_others_measure_again_without_a_client_that_is_lost(privacy, kind):
    class Lost(kind):
        @MeasureExtents.handler
        async def measure_extents(self, request: MeasureExtents, peer: p2pfl.Peer) -> MaskedExtents:
            if self._pledge.round == 0:
                raise CourseError("it is gone")
            return await super().measure_extents(request, peer)

        if kind is SecretTrainer:

            @Share.handler
            async def share(self, request: Share, peer: p2pfl.Peer) -> Shares:
                """Its extents stay out, so the leader asks all for them."""
                shares = await super().share(request, peer)
                return Shares(shares.commitment, shares.sealed, shares.signature)

    played = replace(fedavg(privacy=privacy, secagg=SecAggSpec()), **failing("", 3, kind=Lost)).play()
    assert [ended.participants for ended in played.told(RoundEnded)] == [5, 6]
    torch.testing.assert_close(played.params[0], plain(3), rtol=0, atol=3e-6)


# -- a site that has nearly all the weight ----------------------------------------------------------------------------


def with_a_giant(policy, **settings):
    """The client in seat 2 claims a thousand times its examples."""

    def recast(seat, roles):
        if seat == 2:
            (role,) = roles
            begin = role._begin
            role._floors = policy.floors
            role._begin = lambda server, session, update, *rest: begin(
                server, session, replace(update, num_examples=1000 * update.num_examples), *rest
            )
        return roles

    return replace(fedavg(**{"secagg": SecAggSpec()} | settings), recast=recast, events=[]).play()


@pytest.mark.parametrize("policy", [Policy(), Policy(require="secure-sum", unequal_sums=True)])
def test_a_site_is_told_once_that_it_is_nearly_the_whole_sum(policy):
    played = with_a_giant(policy)
    (told,) = played.told(SumDominated)
    assert played.told(SumDominated, 2) == [told] and told.round == 1 and told.share > 0.95
    assert [ended.participants for ended in played.told(RoundEnded)] == [6, 6]


@pytest.mark.parametrize("privacy", ["secagg", "threshold"])
def test_a_site_that_requires_a_secure_sum_stays_out_of_one_that_cannot_hide_it(privacy):
    played = with_a_giant(Policy(require="secure-sum"), privacy=privacy)
    assert [ended.participants for ended in played.told(RoundEnded)] == [5, 5]
    assert all("unequal_sums" in left.reason for left in played.told(AggregationLeft, 2))
    assert len(played.told(AggregationLeft, 2)) == 2


@pytest.mark.parametrize("cure", [{"weights": "equal"}, {"secagg": SecAggSpec(most_examples=50)}])
def test_both_cures_that_the_refusal_names_work(cure):
    played = with_a_giant(Policy(require="secure-sum"), **cure)
    assert [ended.participants for ended in played.told(RoundEnded)] == [6, 6] and not played.told(SumDominated)


# -- with an epsilon ---------------------------------------------------------------------------------------------------


def test_with_shared_noise_no_range_comes_from_the_data():
    privacy = {"mode": "ddp", "clip": 0.5, "noise_multiplier": 0.1}
    noised = tapped("fedavg", {"privacy": privacy}, privacy="secagg")
    assert [each.participants for each in noised.outcome.rounds] == [4, 4, 4]
    assert not noised.sent(MaskedExtents)
    assert {asked.ranges for asked in noised.sent(Mask)} == {b""}


@pytest.mark.parametrize("name", ["bn.running_var", "norm/moving_variance:0", "batch_stats/BatchNorm_0/var"])
def test_noise_is_refused_for_variances_among_bare_arrays(name):
    first = FirstModel((("weight", (2,), (1,)), (name, (2,), (1,))), 2, "", torch.ones(4).numpy())
    with pytest.raises(ConfigError, match="running statistics"):
        check_model(BareModel.like(first, "float32"), "ldp")


@pytest.mark.parametrize("privacy", ["secagg", "threshold"])
def test_a_client_without_examples_is_not_in_the_sum(privacy, monkeypatch):
    async def fit(learner, *arguments, real=Learner.fit, **options):
        result = await real(learner, *arguments, **options)
        return replace(result, num_examples=0) if learner.seat == 2 else result

    monkeypatch.setattr(Learner, "fit", fit)
    played = replace(fedavg(privacy=privacy), events=[]).play()
    assert [ended.participants for ended in played.told(RoundEnded)] == [5, 5]
    assert not played.told(UpdateMissing)
