"""Compressed courses: what is sent, what both halves make of it, and that it learns all the same."""

import math
from dataclasses import replace
from random import Random

import pytest
import torch
from torch import nn

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, RemoteProtocolError
from p2pfl.journal.journal import Journal
from p2pfl.learn.compression.entropy import ByteCount, codec
from p2pfl.learn.compression.settings import CompressSpec, DownSpec, UpSpec
from p2pfl.learn.model import Model
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.client import Outbox
from p2pfl.rounds.server.cohort_share import Totals
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Training, averaging, rescale
from p2pfl.rounds.server.wrappers.compressed import Coded, compressed
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.topology.families import build
from p2pfl.wire.tensor import Tensors, schema_bytes
from tests.rounds.kit import Normalised, Played, dataset
from tests.rounds.test_durable import Told

PLAYED = Played(FEDAVG, FedAvgSettings(), build("star", 3))
MODEL = PLAYED.model
NUMEL = MODEL.layout.numel
SPARSE = UpSpec(select="top-k", fraction=0.1, values="qsgd", bits=4)


def learner(seat=1):
    return PLAYED.learner(seat)


def test_nothing_to_compress_leaves_the_rule_alone():
    rule = averaging(learner())
    assert compressed(rule, learner(), CompressSpec()) is rule


@pytest.mark.parametrize(
    "spec", [SPARSE, UpSpec(values="bfloat16"), UpSpec(select="random-k"), DownSpec(values="sign")]
)
def test_what_is_encoded_comes_as_it_was_meant(spec):
    coded, vector = Coded(Payload(MODEL), MODEL, spec.transform), torch.randn(NUMEL)
    packed, _ = coded.encode(vector, {}, seed=1)
    tensors = coded.tensors(packed)
    assert tensors.schema == coded.schema and tensors.nbytes == len(packed) == schema_bytes(coded.schema)
    assert torch.equal(coded.packed(tensors), packed), "it can be kept, and sent again"
    assert torch.equal(coded.vector(tensors), coded.decode(packed))
    again, _ = coded.encode(vector, {}, seed=1)
    assert torch.equal(again, packed), "equal seeds, equal bytes"


def test_only_parts_as_long_as_the_model_are_encoded():
    plain = Payload(MODEL, control=NUMEL, tau=1)
    coded = Coded(plain, MODEL, SPARSE.transform)
    vector = torch.randn(plain.numel)
    vector[-1] = 1e-3
    decoded = coded.decode(coded.encode(vector, {}, seed=0)[0])
    split = coded.split(decoded)
    assert split["tau"].item() == vector[-1].item()
    for part in (split["params"], split["control"]):
        assert 1 < int((part != 0).sum()) <= round(0.1 * NUMEL)


def test_running_statistics_go_as_they_are():
    data = dataset()
    model = Model.of(Normalised(), nn.functional.cross_entropy, data.x[:8], data.y[:8])
    trainable = model.layout.trainable_numel
    played = Played(FEDAVG, FedAvgSettings(), build("star", 3))
    own = replace(played.learner(1), model=model)
    rule = compressed(averaging(own), own, CompressSpec(SPARSE, DownSpec(values="sign")))
    params = torch.randn(model.layout.numel).abs()
    for coded in (rule.up, rule.down):
        decoded = coded.decode(coded.encode(params, {}, 0)[0])
        assert torch.equal(decoded[trainable:], params[trainable:]) and not torch.equal(decoded, params)
    received = rule.local()._codec.received(rule.down.decode(rule.central().broadcast(params, 0)))
    assert torch.equal(received[trainable:], params[trainable:])
    partial = Strategy(Payload(model, params=trainable), Payload(model, params=trainable), Averaging, Training)
    with pytest.raises(ConfigError, match="running statistics, which must stay exact; leave out"):
        compressed(partial, own, CompressSpec(SPARSE))


def test_other_tensors_than_agreed_are_refused():
    coded = Coded(Payload(MODEL), MODEL, SPARSE.transform)
    plain = Payload(MODEL)
    with pytest.raises(RemoteProtocolError, match="the agreed tensors"):
        coded.vector(plain.tensors(torch.zeros(NUMEL)))


@pytest.mark.parametrize("fill", [0xFF, 0x7F])
def test_bytes_that_no_vector_is_encoded_as_are_refused(fill):
    coded = Coded(Payload(MODEL), MODEL, UpSpec(select="top-k", fraction=0.01).transform)
    buffers = [memoryview(bytes([fill]) * spec.nbytes) for spec in coded.schema]
    with pytest.raises(RemoteProtocolError, match=r"params .*: the places received"):
        coded.vector(Tensors(coded.schema, buffers))
    halves = Coded(Payload(MODEL), MODEL, UpSpec(values="float16").transform)
    with pytest.raises(RemoteProtocolError, match="NaN"):
        halves.vector(Tensors(halves.schema, [memoryview(b"\xff" * halves.schema[0].nbytes)]))
    none = coded.encode(torch.zeros(NUMEL), {}, 0)[0].clone()
    none[-4:] = torch.tensor([math.nan]).view(torch.uint8)
    with pytest.raises(RemoteProtocolError, match="NaN"):
        coded.vector(coded.tensors(none))
    assert coded.vector(coded.tensors(none), finite=False).isnan().any()


@pytest.mark.parametrize("spec", [SPARSE, UpSpec(values="uniform", bits=4), UpSpec()])
def test_entropy_coding_is_seen_by_nobody_but_the_wire(spec):
    tally, vector = ByteCount(), torch.zeros(NUMEL)
    vector[: NUMEL // 2] = torch.randn(NUMEL // 2)
    plain = Coded(Payload(MODEL), MODEL, spec.transform)
    tight = Coded(Payload(MODEL), MODEL, spec.transform, codec("zlib"), tally)
    packed = tight.encode(vector, {}, seed=1)[0]
    tensors = tight.tensors(packed)
    assert tensors.nbytes == len(packed) and tensors.schema in tight.schemas
    assert torch.equal(tight.packed(tensors), packed), "it can be kept, and sent again"
    expected = plain.decode(plain.encode(vector, {}, seed=1)[0])
    assert torch.equal(tight.decode(packed), expected) and tally.came == 0
    assert torch.equal(tight.vector(tensors), expected)
    assert (tally.came, tally.whole) == (tensors.nbytes, schema_bytes(plain.schema)) and tally.came <= tally.whole


def test_what_expands_to_more_than_was_agreed_is_refused():
    coded = Coded(Payload(MODEL), MODEL, UpSpec(values="uniform").transform, codec("zlib"))
    bomb = codec("zlib").compress(bytes(1 << 16))
    schema = next(schema for schema in coded.schemas[1:] if schema_bytes(schema) >= len(bomb))
    tensors = Tensors(schema, [memoryview(bomb.ljust(schema_bytes(schema), b"\0"))])
    with pytest.raises(RemoteProtocolError, match="do not expand to exactly"):
        coded.vector(tensors)


class Shifted(Training):
    """Adds its step to every number instead of what it has learned."""

    def __init__(self, step):
        self.step = step

    async def train(self, learner, received, round):
        trained = await Training.train(self, learner, received, round)
        return trained._replace(vector=received + self.step)


async def test_updates_go_as_differences_to_what_was_received():
    """A step of equal numbers is exact in signs of one magnitude, whatever the model is: only differences are sent."""
    rule = compressed(
        Strategy(Payload(MODEL), Payload(MODEL), Averaging, lambda: Shifted(0.25)),
        learner(),
        CompressSpec(UpSpec(values="sign")),
    )
    central, local, params = rule.central(), rule.local(), torch.randn(NUMEL) * 100
    received = rule.down.vector(rule.down.tensors(central.broadcast(params, 0)))
    assert torch.equal(received, params)
    trained = await local.train(learner(), received, 0)
    mean = rule.up.vector(rule.up.tensors(trained.vector))
    assert torch.allclose(mean, torch.tensor(0.25), atol=1e-4)
    assert torch.allclose(central.absorb(params, mean, 1.0, 0), params + 0.25, atol=1e-4)


async def test_an_update_that_is_a_difference_already_stays_what_it_is():
    class Difference(Shifted):
        async def train(self, learner, received, round):
            return (await Shifted.train(self, learner, received, round))._replace(vector=torch.full((NUMEL,), 0.5))

    plain = Strategy(Payload(MODEL), Payload(MODEL), Averaging, lambda: Difference(0.0), relative=True)
    rule = compressed(plain, learner(), CompressSpec(UpSpec(values="sign")))
    central, local, params = rule.central(), rule.local(), torch.randn(NUMEL)
    trained = await local.train(learner(), central.broadcast(params, 0), 0)
    mean = rule.up.vector(rule.up.tensors(trained.vector))
    assert torch.allclose(central.absorb(params, mean, 1.0, 0), torch.tensor(0.5))


def test_what_goes_down_is_the_difference_to_the_first_model():
    rule = compressed(averaging(learner()), learner(), CompressSpec(down=DownSpec(values="uniform", bits=8)))
    central, local = rule.central(), rule.local()
    params = MODEL.initial + 1e-3 * torch.randn(NUMEL)
    got = local._codec.received(rule.down.vector(rule.down.tensors(central.broadcast(params, 3))))
    assert (got - params).abs().max() < 1e-3 * 9 / 255 / 2
    assert torch.equal(local._codec.received(rule.down.decode(central.broadcast(MODEL.initial, 0))), MODEL.initial)


async def test_what_is_withheld_survives_a_restart_and_the_bytes_of_an_update_do():
    plain = Strategy(Payload(MODEL), Payload(MODEL), Averaging, lambda: Shifted(0.5))
    disk = SimulatedDisk(Random(0))
    sent = plain.down.tensors(torch.zeros(NUMEL))

    def opened():
        rule = compressed(plain, learner(), CompressSpec(SPARSE))
        return Outbox(learner(), rule, RoundStore(Journal(disk, "run")))

    first = opened()
    one = (await first.update(Told(), 0, sent)).params
    again = opened()
    assert (await again.update(Told(), 0, sent)).params == one, "not encoded anew"
    error = again.local.state()["codec.params.error"]
    assert torch.equal(error, first.local.state()["codec.params.error"]) and error.norm() > 0
    two = (await again.update(Told(), 1, sent)).params
    assert two == (await first.update(Told(), 1, sent)).params != one


@pytest.mark.slow
async def test_with_ef21_the_server_knows_the_mean_of_what_it_knows_of_all_clients_whoever_gives():
    """And so goes the whole way that all take, though each sends a tenth, and only one of them in a round."""
    plain = Strategy(Payload(MODEL), Payload(MODEL), Averaging, lambda: Shifted(0.25))
    rule = compressed(plain, learner(), CompressSpec(UpSpec(select="top-k", fraction=0.1, memory="ef21")))
    central, clients, params = rule.central(), [rule.local() for _ in range(2)], MODEL.initial
    for number in range(21):
        before, client = params, clients[number % 2]
        received = rule.down.vector(rule.down.tensors(central.broadcast(params, number)))
        given = rule.up.decode((await client.train(learner(), received, number)).vector)
        params = central.absorb(params, given, 0.5, number)
        known = [each.state().get("codec.params.known", torch.zeros(NUMEL)) for each in clients]
        assert torch.allclose(params - before, (known[0] + known[1]) / 2, atol=1e-5)
    again = rule.central()
    again.resume(central.state())
    assert torch.equal(again.state()["codec.known"], central.state()["codec.known"])
    assert torch.allclose(params - before, torch.tensor(0.25), atol=1e-5)


async def test_with_ef21_a_client_with_more_examples_counts_for_more():
    """Though the server learns only from one update after the other how many examples there are."""
    plain = Strategy(Payload(MODEL), Payload(MODEL), Averaging, lambda: Shifted(0.25))
    rule = compressed(plain, learner(), CompressSpec(UpSpec(select="top-k", fraction=0.1, memory="ef21")))
    central, clients, params, totals = rule.central(), [rule.local() for _ in range(2)], MODEL.initial, Totals()
    for number in range(6):
        before, client = params, number % 2
        received = rule.down.vector(rule.down.tensors(central.broadcast(params, number)))
        given = rule.up.decode((await clients[client].train(learner(), received, number)).vector)
        share = totals.take(1, (1, 3)[client], clients=2)
        rescale(central, share.correction)
        params = central.absorb(params, given, share.part, number)
    one, other = (each.state()["codec.params.known"] for each in clients)
    assert torch.allclose(params - before, (one + 3 * other) / 4, atol=1e-6)


def test_ef21_needs_every_update():
    with pytest.raises(ConfigError, match=r"course.quorum is 0.5, .* the server needs every update"):
        simulated({"up": {"values": "sign", "memory": "ef21"}}, course={"name": "fedavg", "rounds": 1, "quorum": 0.5})


TABLES = {
    "course": {"name": "fedavg", "rounds": 15}, "partition": {"alpha": 0.3}, "topology": {"n": 9}, "seed": 7,
    "model": {"name": "mlp", "hidden": [32]}, "train": {"lr": 0.2, "epochs": 3, "batch_size": 10},
}  # fmt: skip


def simulated(compress, **more):
    return simulate(prepare(from_mapping({**TABLES, "compress": compress, **more})))


@pytest.mark.slow
def test_the_bytes_on_the_wire_shrink_by_the_ratio_and_digits_are_learned_all_the_same():
    plain = simulated({})
    up = {"select": "top-k", "fraction": 0.1, "values": "qsgd", "bits": 4, "feedback": False}
    small = simulated({"up": up, "down": {"values": "uniform"}})
    numel, messages = 64 * 32 + 32 + 32 * 10 + 10, 8 * 15
    k = round(0.1 * numel)
    one_up = math.ceil(3 * k / 8) + math.ceil((k + numel / 8) / 8) + math.ceil(k / 2) + 4
    assert 4 * numel / one_up > 20
    overhead = plain.up_bytes - 4 * numel * messages  # heads, joining, the last answer
    assert small.up_bytes - overhead == pytest.approx(one_up * messages, rel=0.3)
    assert plain.up_bytes / small.up_bytes > 10
    finish = 8 * 4 * numel  # the result is given to all as it is
    one_down = numel + 8 * math.ceil(numel / 512)
    saved = plain.down_bytes - small.down_bytes
    assert saved == pytest.approx((4 * numel - one_down) * messages, rel=0.02) and small.down_bytes > finish
    assert plain.rounds[-1].metrics["accuracy"] > 0.93 and small.rounds[-1].metrics["accuracy"] > 0.92


@pytest.mark.slow
def test_entropy_coding_changes_bytes_and_no_model():
    fine = {"values": "uniform"}
    tight = {**fine, "entropy": "zlib"}
    course = {"name": "fedavg", "rounds": 4}
    plain = simulated({"up": fine, "down": fine}, course=course)
    setup = prepare(from_mapping({**TABLES, "course": course, "compress": {"up": tight, "down": tight}}))
    small = simulate(setup)
    assert torch.equal(small.params, plain.params)
    saved = setup.tally.whole - setup.tally.came
    assert saved <= plain.bytes - small.bytes == pytest.approx(saved, rel=0.1), "and heads, which name one tensor"
    assert saved > 0.1 * plain.bytes


@pytest.mark.slow
@pytest.mark.parametrize(
    "compress",
    [
        {"up": {"select": "low-rank"}},
        {"up": {"select": "top-k", "fraction": 0.05, "values": "ternary"}, "down": {"values": "float16"}},
        {"up": {"select": "top-k", "fraction": 0.05, "values": "uniform", "memory": "ef21"}},
    ],
    ids=["low-rank", "sparse ternary", "ef21"],
)
def test_it_learns_under_heavy_compression(compress):
    course = {"name": "fedavg", "rounds": 15, "weights": "equal"}
    assert simulated(compress, course=course).rounds[-1].metrics["accuracy"] > 0.9


@pytest.mark.slow
def test_every_rule_can_be_compressed():
    compress = {"up": {"values": "uniform"}, "down": {"values": "uniform"}}
    for name in ("scaffold", "fedopt", "fednova"):
        course = {"name": name, "rounds": 2, "evaluate": "none"}
        fine, plain = simulated(compress, course=course), simulated({}, course=course)
        assert fine.up_bytes < plain.up_bytes / 2.5, name
        step = (plain.params - prepare(from_mapping({**TABLES, "course": course})).model.initial).norm()
        assert (fine.params - plain.params).norm() < 0.05 * step, name


def test_courses_that_do_not_compress_say_so():
    for name in ("fedasync", "dpsgd"):
        tables = {"course": {"name": name}, "compress": {"up": {"values": "sign"}}}
        with pytest.raises(ConfigError, match=rf"\[compress\] is given, which {name} does not support"):
            prepare(from_mapping(tables))


def test_a_misspelt_field_is_named():
    with pytest.raises(ConfigError, match=r"compress.up.fractoin is not known; did you mean fraction\?"):
        from_mapping({"course": {"name": "fedavg"}, "compress": {"up": {"fractoin": 0.1}}})
