"""No change of a model is dropped in silence: each works, or gets one message with a cure that works."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import prune

from p2pfl import InvalidTree, Policy
from p2pfl.errors import PolicyError
from p2pfl.modules.checksums import FrozenChecksums
from p2pfl.modules.meanings import meanings_of
from p2pfl.node.events import Note
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.local.files import SiteRanks
from p2pfl.script.loop.script_state import ScriptState
from p2pfl.sums.trees.flat import FlatTree
from tests.peer_protocol.members import Hosts

pytestmark = pytest.mark.slow
DROPPING = Policy(accept=["dropped_change"])


def layers():
    model = nn.Sequential(nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False))
    for weight in model.parameters():
        nn.init.zeros_(weight)
    return model


def train(model, number):
    """The mean moves each trainable weight by 2."""
    for weight in model.parameters():
        if weight.requires_grad:
            weight.data += number + 1


def values(model):
    return [round(weight.item(), 4) for weight in model.parameters()]


async def test_a_layer_may_be_frozen_and_thawed_within_the_loop():
    async def program(group, number):
        model = layers()
        async for each in group.rounds(model, 4):
            model[0].requires_grad_(each.number >= 2)
            train(model, number)
            await each.average()
        return values(model)

    hosts = Hosts(3)
    assert await hosts.run(program) == [[4, 8]] * 3 and hosts.troubles == []


async def test_a_layer_that_was_frozen_before_the_loop_is_named_and_a_second_loop_cures_that(tmp_path):
    def script(counts):
        async def program(group, number):
            model = layers()
            model[0].requires_grad_(False).weight.fill_(1)  # with the next layer's values, it would count as a copy
            for count in counts:
                async for each in group.rounds(model, count):
                    if each.number == 2:
                        model.requires_grad_()
                    train(model, number)
                    await each.average()
                model.requires_grad_()
            return values(model)

        return program

    hosts = Hosts(3, tmp_path)
    for error in await hosts.run(script([4])):
        assert isinstance(error, InvalidTree) and "0.weight was frozen" in str(error) and "second" in str(error)
    assert await hosts.run(script([2, 2])) == [[5, 8]] * 3


@pytest.mark.parametrize("kind", ["pruned", "resized"])
async def test_a_change_of_the_tensors_is_named_and_a_second_loop_cures_that(tmp_path, kind):
    def change(model):
        if kind == "pruned":
            prune.identity(model[0], "weight")
        else:
            model[0].weight = nn.Parameter(model[0].weight.detach().repeat(2, 3))

    def script(counts):
        async def program(group, number):
            model = layers()
            for loop, count in enumerate(counts):
                if loop:
                    change(model)
                async for each in group.rounds(model, count):
                    if each.number == 1:
                        change(model)
                    train(model, 1)
                    await each.average()
            return {weight.mean().item() for weight in model.parameters()}

        return program

    hosts = Hosts(1, tmp_path, masked=False)
    (error,) = await hosts.run(script([2]))
    assert isinstance(error, InvalidTree) and "0.weight" in str(error) and "second" in str(error)
    assert await hosts.run(script([1, 1])) == [{4}]


@pytest.mark.smoke
async def test_a_restart_passes_finished_loops_and_warns_if_it_lengthens_one(tmp_path):
    def script(*counts):
        async def program(group, number):
            model = layers()
            for count in counts:
                async for each in group.rounds(model, count):
                    train(model, 0)
                    await each.average()
            return values(model)[0]

        return program

    hosts = Hosts(1, tmp_path, masked=False)
    assert await hosts.run(script(1, 1)) == [2]
    assert await hosts.run(script(1, 2)) == [3] and hosts.troubles == []
    assert await hosts.run(script(1, 2)) == [3] and str(*hosts.told(Note)).startswith("note: loop 2 of")
    [stop] = await hosts.run(script(2, 2))
    assert isinstance(stop, PolicyError) and stop.rules == ("changed_run",) and "later loop" in str(stop)
    assert await hosts.run(script(1, 2)) == [3]
    hosts.options["accept"] = ["changed_run"]
    assert await hosts.run(script(2, 2)) == [3]


@pytest.mark.parametrize("cure", [None, "state_dict", "local"])
async def test_a_moving_average_in_frozen_parameters_is_shared_unless_it_is_local(tmp_path, cure):
    async def program(group, number):
        model = layers()
        model[1].requires_grad_(False)
        shared = model.state_dict() if cure == "state_dict" else model
        async for each in group.rounds(shared, 2, local=[model[1]] * (cure == "local")):
            train(model, number)
            model[1].weight.data.lerp_(model[0].weight.data, 0.5)
            await each.average()
        return values(model)[1]

    hosts = Hosts(3, tmp_path)
    trained = await hosts.run(program)
    assert trained == ([1.75, 2.5, 3.25] if cure == "local" else [2.5] * 3)
    assert await hosts.run(program) == trained


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_checksums_see_one_entry_and_a_regular_change_but_no_cast(dtype):
    tensors = {"one": torch.ones(1 << 21, dtype=dtype), "all": torch.ones(1 << 16, dtype=dtype), "cast": torch.ones(3)}
    checksums = FrozenChecksums(tensors)
    assert checksums.changed(tensors) == []
    tensors["one"][-7] = 0.5
    tensors["all"] *= 2
    assert checksums.changed(tensors | {"cast": tensors["cast"].half()}) == ["one", "all"]


@pytest.mark.smoke
@pytest.mark.parametrize(("ending", "edited"), [("count", 0), ("count", 2), ("break", 2)])
async def test_an_edit_after_the_mean_stops_the_site_or_gets_a_note_at_a_break(ending, edited):
    async def program(group, number):
        model = layers()
        async for each in group.rounds(model, 3 if ending == "count" else 9):
            train(model, number)
            await each.average()
            if each.number == edited:
                model[1].weight.data.zero_()
            if each.number == 2 and ending == "break":
                break
        return values(model)

    hosts = Hosts(1, masked=False)
    (found,) = await hosts.run(program)
    assert found == [3, 3] if ending == "break" else found.rules == ("dropped_change",) and "1.weight" in str(found)
    assert ["1.weight" in each.sentence for each in hosts.troubles] == [True] * (ending == "break")


async def test_a_buffer_that_moves_after_the_mean_gets_one_note():
    async def program(group, number):
        model = layers()
        model.register_buffer("codebook", torch.zeros(2))
        async for each in group.rounds(model, 3):
            train(model, number)
            await each.average()
            model.codebook += 1

    hosts = Hosts(1, masked=False)
    assert await hosts.run(program) == [None] and str(*hosts.troubles).startswith("note: codebook was changed")


@pytest.mark.parametrize("overlap", [False, True])
async def test_an_edit_at_the_top_of_a_round_holds_and_one_after_the_mean_is_named(overlap):
    async def program(group, number):
        rounds = group.rounds({"w": np.zeros(8)}, 4, overlap=overlap)
        async for each in rounds:
            each.state = {"w": each.state["w"] * (each.number != 3) + 1}
            await each.average()
            if each.number == 1:
                each.state = {"w": np.full(8, 9.0)}
        return rounds.state["w"].round(4).tolist()

    assert [each.rules for each in await Hosts(3).run(program)] == [("dropped_change",)] * 3
    assert overlap or await Hosts(3, policy=DROPPING).run(program) == [[1] * 8] * 3


@pytest.mark.parametrize("is_changed", [False, True])
async def test_a_break_before_the_mean_names_what_it_drops(is_changed):
    async def program(group, number):
        model = layers()
        async for _ in group.rounds(model, 3):
            model[0].weight.data += is_changed
            break
        return values(model)

    hosts = Hosts(1, masked=False)
    assert await hosts.run(program) == [[0, 0]]
    assert ["replaced the change of 0.weight" in each.sentence for each in hosts.troubles] == [True] * is_changed


@pytest.mark.parametrize("kind", ["module", "tree"])
async def test_a_model_that_still_has_the_mean_is_not_written_again(kind):
    async def program(group, number):
        model = layers()
        weight = model[0].weight
        versions = []  # torch counts the writes
        async for each in group.rounds(model if kind == "module" else model.state_dict(), 3):
            versions.append(weight._version)
            train(model, number)
            await each.average()
            versions.append(weight._version)
        return versions[1:-1:2] == versions[2::2], values(model)

    assert await Hosts(1, masked=False).run(program) == [(True, [3, 3])]


async def test_a_copy_of_the_mean_that_is_assigned_gives_way_to_the_given_tree():
    async def program(group, number):
        model = {"w": np.zeros(8)}
        rounds = group.rounds(model, 2)
        async for each in rounds:
            await each.average()
            each.state = {"w": model["w"].copy()}
            model["w"] += 5
        return rounds.state is model, model["w"].tolist()

    assert await Hosts(1, masked=False).run(program) == [(True, [0] * 8)]


@pytest.mark.parametrize("go_on", [lambda script: script.begin_round(1), ScriptState.leave], ids=["round", "end"])
async def test_a_model_is_written_again_if_the_script_has_gone_on_since_it_had_the_mean(go_on):
    model = {"w": np.zeros(8)}
    mean = FlatTree.of(model)
    script = ScriptState(model, LoopSettings(2, 0, 32, overlap=True), SiteRanks(), print)
    script.begin_round(0)
    script.begin_average(0)
    await script.load(mean, mean.content)
    await script.end_round()
    go_on(script)  # without a load, as with overlap
    model["w"] += 1
    script.load_last(mean, mean.content)
    assert not model["w"].any()


async def test_an_edit_beside_a_tied_part_of_an_array_does_not_outlast_the_mean():
    async def program(group, number):
        whole = np.zeros(8)
        async for each in group.rounds({"a": whole, "b": whole[:2]}, 2):
            await each.average()
            whole[5] = 9
        return whole.tolist()

    assert await Hosts(1, masked=False, policy=DROPPING).run(program) == [[0] * 8]


async def test_a_tied_tensor_whose_two_means_are_rounded_apart_is_no_edit():
    async def program(group, number):
        tied = torch.zeros(40, dtype=torch.bfloat16)
        generator = torch.Generator().manual_seed(number)
        async for each in group.rounds({"a": tied, "b": tied.detach()}, 3):
            tied += torch.randn(40, generator=generator)
            await each.average()
        return torch.equal(*group.latest.values())

    hosts = Hosts(3)
    assert await hosts.run(program) == [False] * 3


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("holding", "names"),
    [
        (list, {"0.weight", "1.weight", "2"}),
        (lambda parts: {"train": parts[0], "critic": parts[1:]}, {"train.weight", "critic.0.weight", "critic.1"}),
    ],
)
async def test_a_list_or_dict_of_modules_is_a_model(holding, names):
    async def program(group, number):
        generator, critic = layers()
        temperature = nn.Parameter(torch.zeros(()))
        model = holding([generator, critic, temperature])
        async for each in group.rounds(model, 2):
            for trained, resting in ((generator, critic), (critic, generator)):
                trained.requires_grad_(True)
                resting.requires_grad_(False)
                train(trained, number)
            temperature.data += number
            generator.requires_grad_(each.number == 1)
            each.state = model
            await each.average()
        assert set(group.latest) == names
        with pytest.raises(InvalidTree, match=r"model\[1\] is a SGD.*local="):
            group.rounds([generator, type("SGD", (), {})()], 1)
        return [*values(generator), *values(critic), round(temperature.item(), 4)]

    hosts = Hosts(3)
    assert await hosts.run(program) == [[4, 4, 2]] * 3 and hosts.troubles == []


@pytest.mark.smoke
def test_a_personal_head_may_have_its_own_labels():
    model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 2))
    model.config = type("Config", (), {"id2label": {0: "cat", 1: "dog"}})()
    assert "labels" in meanings_of(model, model[0].parameters())
    assert meanings_of(model, model[1].parameters()) == {}
