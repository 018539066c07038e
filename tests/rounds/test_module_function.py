"""A `train.function` with `module` and `state` in whole courses: it takes effect, or the course is refused."""

import asyncio
import copy

import pytest
import torch

from p2pfl.compute.inline import Inline
from p2pfl.compute.processes import Processes
from p2pfl.compute.spawned import DeviceProcesses
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.training.client_examples import torch_dataset
from tests.learn.training import loops
from tests.matrix.places import on_hosts, simulated
from tests.matrix.table import ALGORITHMS, tables_of

pytestmark = pytest.mark.slow
OWN_LOSS = ("fedproto", "flit", "pfedme", "fedgc", "vertical-logistic", "vertical-boost", "vertical-forest")
NEED_SPEC = (
    "fedprox", "fedex", "fts", "pfedhpo", "fedsage", "entropysgd", "fedrep", "fedbabu", "perfedavg", "apfl", "qfedavg",
)  # fmt: skip
"""These set the rate or the amount of work; the matrix gives fedprox stragglers."""
NAMES = [name for name in ALGORITHMS if "," not in name]


def prepared(name, function="remembering", more=None, **course):
    tables = tables_of(name, **{"rounds": 3, **course})
    tables["train"] = {"function": f"{loops.__name__}:{function}"}
    return prepare(from_mapping({"seed": 3, **tables, **(more or {})}))


@pytest.mark.parametrize("name", [name for name in NAMES if name not in OWN_LOSS])
def test_each_algorithm_trains_by_the_function_and_resumes_its_state(name, tmp_path):
    function = "following_spec" if name in NEED_SPEC else "remembering"
    function = "on_a_graph" if name == "fedsage" else function
    rounds = 12 if name in ("pooled", "gossip-learning", "fedsage") else 5  # not all train in each round
    saved = []
    loops.SEEN.clear()
    whole = simulate(prepared(name, function, rounds=rounds), start=Checkpoint(RunTotals(every=2)), saved=saved.append)
    seen = loops.SEEN.copy()
    assert not whole.end.standing.missing
    assert max(count for _, count, _ in seen) > 1
    if name != "pooled":  # its clients have the same examples
        for client in {examples for examples, _, _ in seen}:
            counts = [count for examples, count, _ in seen if examples == client]
            assert counts == sorted(counts), "the state was lost at a checkpoint"
    saved[0].save(tmp_path)
    loops.SEEN.clear()
    resumed = simulate(prepared(name, function, rounds=rounds), start=Checkpoint.load(tmp_path))
    assert seen[-len(loops.SEEN) :] == loops.SEEN
    assert torch.equal(resumed.params, whole.params)


@pytest.mark.parametrize("name", [*OWN_LOSS, *NEED_SPEC])
def test_an_algorithm_that_cannot_take_effect_is_refused(name):
    with pytest.raises(ConfigError, match=r"train\.function|\[train\]"):
        simulate(prepared(name))


def test_dp_sgd_and_an_idle_setting_are_refused_before_the_run():
    with pytest.raises(ConfigError, match=r"train\.function.*privacy\.unit"):
        prepared("fedavg", more={"privacy": {"mode": "ldp", "unit": "example", "epsilon": 8.0}})
    with pytest.raises(ConfigError, match=r"train\.epochs.*spec\.epochs"):
        prepared("fedavg", more={"train": {"function": f"{loops.__name__}:plain", "epochs": 2}})


def test_a_state_is_refused_if_no_role_would_save_it():
    with pytest.raises(ConfigError, match=r"train\.function takes state"):
        prepared("fedavg", more={"course": {"name": f"{loops.__name__}:OWN_ROLES"}})


def test_a_graph_is_no_dataset():
    with pytest.raises(ConfigError, match=r"dataset.*take shard"):
        torch_dataset(prepared("fedsage", "on_a_graph").shards[1])[0]


@pytest.mark.parametrize(
    ("name", "course"), [("gossip-diloco", {"fragments": 2}), ("fedavg", {"server_trains": True})], ids=str
)
def test_a_streaming_node_and_a_server_that_trains_keep_their_state_over_checkpoints(name, course):
    loops.SEEN.clear()
    simulate(prepared(name, **course), start=Checkpoint(RunTotals(every=1)))
    assert {(count, round) for _, count, round in loops.SEEN} == {(1, 0), (2, 1), (3, 2)}


def by_hand(setup, name, rounds, pull):
    """FedProx, FedDyn or SCAFFOLD from their papers, with all clients in each round. Gives the last weights."""
    shards = [shard.dataset.batch(shard.indices) for shard in setup.shards.values()]
    module = copy.deepcopy(setup.model.module)
    for weight in module.parameters():
        weight.data = weight.data.clone()
    sizes = torch.tensor([float(len(y)) for _, y in shards])
    shares = sizes / sizes.sum()
    common = torch.nn.utils.parameters_to_vector(module.parameters()).detach()
    own = torch.zeros(len(shards), len(common))  # FedDyn's gradients, or SCAFFOLD's control variates
    for _ in range(rounds):
        trained, mean = [], shares @ own
        for at, (x, y) in enumerate(shards):
            weights, batches = common.clone(), torch.arange(len(y)).split(16)
            for rows in batches:
                torch.nn.utils.vector_to_parameters(weights, module.parameters())
                loss = torch.nn.functional.cross_entropy(module(x[rows]), y[rows])
                gradient = torch.cat([each.flatten() for each in torch.autograd.grad(loss, [*module.parameters()])])
                term = mean if name == "scaffold" else pull * (weights - common)
                weights = weights - 0.05 * (gradient + term - own[at])
            if name == "feddyn":
                own[at] -= pull * (weights - common)
            if name == "scaffold":
                own[at] += (common - weights) / (0.05 * len(batches)) - mean
            trained.append(weights)
        common = shares @ torch.stack(trained) - (shares @ own / pull if name == "feddyn" else 0)
    return common


@pytest.mark.parametrize("name", ["fedprox", "feddyn", "scaffold"])
def test_an_unchanged_loop_gives_the_weights_of_plain_torch(name):
    course = {"fedprox": {"mu": 0.5, "stragglers": 0.0}, "feddyn": {"alpha": 0.5}}.get(name, {})
    setup = prepared(name, "plain", **course)
    found = simulate(setup).params
    torch.testing.assert_close(found, by_hand(setup, name, 3, 0.5), rtol=0, atol=1e-6)
    assert not torch.allclose(found, by_hand(setup, "fedprox", 3, 0.0), rtol=0, atol=1e-4)


@pytest.mark.parametrize(
    "course",
    [{"coordinator": "elect"}, {"server_trains": True}, {"finetune_epochs": 1, "evaluate": "clients"},
     {"privacy": "secagg", "secagg": {"most_examples": 50}}, {"name": "ditto"},
     {"name": f"{loops.__name__}:PERSONAL", "evaluate": "clients"}],
    ids=["elected", "server trains", "fine-tuned", "masked", "personal", "own half"],
)  # fmt: skip
def test_only_the_training_of_a_round_changes_the_state(course):
    loops.SEEN.clear()
    simulate(prepared("fedavg", rounds=4, more={"course": {"name": "fedavg", "rounds": 4, **course}}))
    later = {(count, round) for _, count, round in loops.SEEN if round}  # fine-tuning is always in round 0
    assert later == {(2, 1), (3, 2), (4, 3)}


def test_a_client_with_a_state_of_its_own_does_not_sleep():
    many = {"topology": {"family": "star", "n": 1100}, "data": {}}
    assert prepared("fedavg", "plain", many).sleepers
    one = {"nodes": {"7": {"train": {"function": f"{loops.__name__}:remembering"}}}}
    assert not prepared("fedavg", "plain", many | one).sleepers


@pytest.mark.parametrize("make", [lambda: Processes(2), lambda: DeviceProcesses(["cpu"])], ids=["forked", "spawned"])
def test_workers_get_and_return_the_state(make):
    expected = simulate(prepared("scaffold"), Inline()).params
    loops.SEEN.clear()
    assert torch.equal(simulate(prepared("scaffold"), make()).params, expected)
    assert not loops.SEEN


@pytest.mark.sockets(patient=True)
async def test_a_restarted_host_counts_each_round_once(tmp_path):
    found = await on_hosts(
        prepared("fedavg", rounds=12), tmp_path, again=1, more=("--code", f"{loops.__name__}:remembering")
    )
    assert found == await asyncio.to_thread(simulated, prepared("fedavg", rounds=12))
