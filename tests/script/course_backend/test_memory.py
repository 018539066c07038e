"""A site of a course shares each received model with its script, and copies nothing but its update."""

import gc
import json

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.script.course_backend.site.vector import CourseVector
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import CHUNK

SIZE = 3 * CHUNK + 5
STAR = {"topology.family": "star"}


def vector_of(tree):
    flat = FlatTree.of(tree)
    return flat, CourseVector(flat.layout, flat.content, LoopTerms(0.0, (), "", {}))


def test_the_leaves_are_read_only_views_or_conversions_of_the_received_vector():
    tree = {"half": torch.zeros(SIZE, dtype=torch.bfloat16), "steps": torch.tensor(0), "wide": torch.zeros(2, SIZE)}
    flat, vector = vector_of(tree)
    received = np.random.default_rng(0).normal(size=vector.layout.numel).astype(np.float32)
    weights = vector.layout.views(received)
    half, _, wide = content = vector.content(weights)
    assert np.shares_memory(wide, received) and not wide.flags.writeable
    assert not np.shares_memory(half, content[0])  # so the first conversion was not kept
    rebuilt = flat.rebuilt(content)
    assert rebuilt["half"].equal(torch.from_numpy(weights["half"]).bfloat16())
    assert rebuilt["wide"].equal(torch.from_numpy(weights["wide"]))
    assert flat.layout.hash(content) == flat.layout.hash(flat.layout.joined(content))
    assert flat.layout.are_equal(content, flat.layout.joined(content))
    assert not flat.layout.are_equal(content, flat.content)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_update_is_the_start_plus_the_scaled_change_in_new_memory(dtype):
    start = torch.randn(SIZE, generator=torch.Generator().manual_seed(0))
    loaded = start.to(dtype)
    trained = loaded + 1
    flat, vector = vector_of({"weight": trained})
    received = start.numpy().copy()
    update = vector.update(flat.content, received, 0.5, None)
    np.testing.assert_allclose(update, start + 0.5 * (trained.float() - loaded.float()), atol=1e-6)
    assert np.array_equal(received, start) and not np.shares_memory(update, received)


def large_buffers(size):
    """The distinct pieces of memory of this size that any object of the process refers to."""
    found = set()
    for held in gc.get_referents(*gc.get_objects()):
        if type(held) is np.ndarray and held.nbytes == size:
            found.add(held.ctypes.data)
        elif type(held) is torch.Tensor and held.layout is torch.strided and held.nbytes == size:
            found.add(held.data_ptr())
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("family", "most"), [("star", 3), ("ring", 4)])
def test_a_site_holds_few_copies_while_it_trains(family, most, tmp_path):
    """Its own, the received one and the first one, which a large model has on disk. In gossip also its last update."""
    script = tmp_path / "train.py"
    script.write_text(
        "import gc, numpy as np, p2pfl\n"
        f"from {__name__} import SIZE, large_buffers\n"
        "with p2pfl.Group() as group:\n"
        "    for round in group.rounds(model := {'weight': np.zeros(SIZE, np.float32)}, 3):\n"
        "        if round.number == 2 and group.index == 1:\n"
        "            gc.unfreeze()\n"
        f"            print(len(large_buffers(4 * SIZE)), file=open({str(tmp_path / 'copies')!r}, 'w'), flush=True)\n"
        "        model['weight'] += group.index\n"
        "        round.average()\n"
    )
    p2pfl.simulate(script, nodes=3, settings={"topology.family": family, "unmasked": family == "ring"})
    assert 2 <= int((tmp_path / "copies").read_text()) <= most


def drifting():
    with p2pfl.Group(accept="other_first_weights") as group:
        weight = np.full(SIZE, 10.0 * group.index, np.float32)
        for round in group.rounds(weight, 1):
            weight += group.index
            round.average()
    return float(weight[0])


@pytest.mark.slow
def test_the_first_weights_reach_a_site_only_with_its_first_round(tmp_path):
    outcome = p2pfl.simulate(drifting, nodes=3, settings=STAR, folder=tmp_path)
    assert outcome.results == pytest.approx([1.0] * 3)  # from the weights of site 0
    records = [json.loads(line) for file in tmp_path.rglob("sent.jsonl") for line in file.read_text().splitlines()]
    first = sum(each["bytes"] for each in records if each["what"].startswith("the weights with which"))
    assert 4 * SIZE < first < 2 * 4 * SIZE  # site 0 gives them to the server
