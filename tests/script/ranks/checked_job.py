"""One site of four ranks, with all kinds of shards and copies. test_ranks.py runs it.

Each function is a part of a program that all ranks run, and asserts what this rank must see.
"""

import faulthandler
import itertools
import logging.handlers
import math
import os
import signal
import sys
import threading
import time
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard

from p2pfl import ConfigError, Group, InvalidTree, RankLost
from p2pfl.errors import PolicyError
from p2pfl.modules.shards import write_parts
from p2pfl.script.ranks import meeting

RANK = int(os.environ["RANK"])
CASE, *HOSTS = sys.argv[1:]
PACKED = _StridedShard(0, split_factor=2)


def site(number=0):
    return Group(peers=HOSTS[number], listen=HOSTS[number], masked=False)


def numbered(*shape):
    return torch.arange(1.0, math.prod(shape) + 1).reshape(shape)


def spread(whole, mesh, *placements):
    return distribute_tensor(whole.clone(), mesh, placements, src_data_rank=None)


def loop(group, model):
    for each in group.rounds(model, 1):
        each.average()


@contextmanager
def warned(*words):
    """Rank 0 gives one note about ranks for each of the words, and no other."""
    handler = logging.handlers.BufferingHandler(10_000)
    logging.getLogger("p2pfl").addHandler(handler)
    with site() as group:
        yield group
    logging.getLogger("p2pfl").removeHandler(handler)
    lines = [record.getMessage() for record in handler.buffer if "the ranks" in record.getMessage()]
    assert len(lines) == (0 if RANK else len(words)), lines
    assert all(word in line for word, line in zip(words, lines, strict=False)), lines


def read_and_negate(ranks, tensor, expected):
    for _, found in ranks.gathered("test", {"w": tensor}):
        assert found.equal(expected), (tensor.placements, found, expected)
    for _, part in ranks.scattered("test", {"w": tensor}, {"w": -expected}):
        write_parts([(tensor, part)])


def every_placement_is_read_and_written_as_by_full_tensor():
    kinds = [Replicate(), Shard(0), Shard(1), PACKED, _StridedShard(-1, split_factor=3)]
    layouts = [(mesh, kind) for mesh in (LINE, SQUARE["tp"], UPPER) for kind in kinds]
    layouts += [(SQUARE, *pair) for pair in itertools.product(kinds, kinds)]
    ranks = meeting.meet_ranks("site")
    for (mesh, *placements), shape in itertools.product(layouts, [(8, 12), (7, 5), (1, 2)]):
        whole = numbered(*shape)
        tensor = spread(whole, mesh, *placements)
        if placements == [PACKED, PACKED]:  # as FSDP2 marks a packed layer; see the next part
            continue
        is_beyond_torch = placements in ([kinds[4], kinds[4]], [kinds[4], Shard(1)])  # full_tensor fails or errs
        if is_beyond_torch or mesh.get_coordinate() is None:
            read_and_negate(ranks, tensor, whole)
            assert tensor.to_local().equal(spread(-whole, mesh, *placements).to_local()), (placements, shape)
        else:
            read_and_negate(ranks, tensor, tensor.full_tensor().clone())
            assert tensor.full_tensor().equal(-whole), (placements, shape)


def fsdp2_may_shard_what_tensor_parallelism_has_left():
    ranks = meeting.meet_ranks("site")
    for placement, rows in itertools.product([Shard(0), Shard(1), PACKED], [8, 7, 2]):
        whole = numbered(rows, 4)
        layer = nn.Linear(4, rows, bias=False)
        layer.weight = nn.Parameter(spread(whole, SQUARE["tp"], placement))
        fully_shard(layer, mesh=SQUARE["dp"])
        read_and_negate(ranks, layer.weight, whole)
        layer.unshard()
        assert layer.weight.full_tensor().equal(-whole), (placement, rows)


def interleaved_shards_are_averaged_with_a_site_that_has_copies():
    whole = numbered(7, 3)
    weight = spread(whole, SQUARE["tp"], PACKED) if RANK < 2 else 3 * whole
    with Group(peers=HOSTS, listen=HOSTS[RANK // 2], masked=False) as group:
        mean = group.average(weight, weight=1)
    torch.testing.assert_close(mean.full_tensor() if RANK < 2 else mean, 2 * whole)


def a_rank_may_have_nothing_of_a_tensor():
    weight = spread(numbered(3, 2), UPPER, Shard(0))
    before = weight.to_local().clone()
    with warned() as group:
        loop(group, {"w": weight})
        torch.testing.assert_close(group.average(weight, weight=1).to_local(), before)


def shards_that_make_no_whole_are_refused_on_all_ranks():
    class Shuffled(Shard):
        pass

    whole = numbered(4, 4)
    misshapen = DTensor.from_local(whole[: 1 + (RANK == 3)], LINE, [Shard(0)], shape=whole.shape, stride=(4, 1))
    for tensor in (spread(whole, LINE, Shard(0)), spread(whole, SQUARE, Shard(0), Replicate())):
        with site(RANK // 2) as group, pytest.raises(InvalidTree, match="w is sharded over ranks that are not"):
            group.start_from({"w": tensor})
    ranks = meeting.meet_ranks("site")
    for words, tensor in (
        ("of w overlap", spread(whole, SQUARE["tp"], Shard(RANK // 2))),
        ("of w has the shape", misshapen),
        ("w is a sum", DTensor.from_local(whole, LINE, [Partial()])),
        ("w has the unknown placement", DTensor.from_local(whole, LINE, [Shuffled(0)])),
    ):
        with pytest.raises(ConfigError, match=words):
            next(ranks.gathered("test", {"w": tensor}))
        with pytest.raises(ConfigError, match=words):
            next(ranks.scattered("test", {"w": tensor}, {"w": whole}))


def network(*, differs):
    """It has statistics of its own on each rank. The last rank may differ in one entry, which no sample has."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64))
    model[1].running_mean += RANK
    model[0].weight.detach()[0, 1] += differs and RANK == 3
    return model


def copies_that_differ_are_named():
    frozen = network(differs=True)
    frozen[0].requires_grad_(False)
    for model in (network(differs=True), frozen, network(differs=True).state_dict()):
        with warned("values of 0.weight") as group:
            loop(group, model)
    with warned("values of 0.weight") as group:
        for name in "ab":
            group.start_from(network(differs=True).state_dict(), name=name)
    for copy in (numbered(2, 2).numpy() + RANK, spread(numbered(2, 2) + RANK, SQUARE, Replicate(), Shard(0))):
        with warned() as group, pytest.raises(PolicyError, match="trained w apart"):
            group.average({"w": copy}, weight=1)


def healthy_ranks_get_no_warning():
    with warned() as group:
        loop(group, network(differs=False))
        loop(group, nn.parallel.DistributedDataParallel(network(differs=True)))
        loop(group, {"w": spread(numbered(2, 2) + RANK, SQUARE, Replicate(), Shard(0))})
        group.average(network(differs=False).state_dict(), weight=1)
        group.average(torch.ones((), requires_grad=True) * RANK, weight=1, name="loss")


def plain_shards_are_refused_and_kept():
    model = nn.ParameterDict({"w": numbered(4, 2)[RANK]})
    model.tp_size = 4
    with site() as group, pytest.raises(ConfigError, match="shards of w"):
        loop(group, model)
    assert model["w"].equal(numbered(4, 2)[RANK])
    cured = parallelize_module(network(differs=False), LINE, {"0": ColwiseParallel()})
    cured.tp_size = 4
    with warned() as group:
        loop(group, cured)
    assert cured[0].weight.full_tensor().equal(network(differs=False)[0].weight)


def a_result_stays_on_the_device_of_its_rank():
    from tests.learn.pretend_device import DEVICE

    own = torch.device(torch.device(DEVICE).type, RANK % 2)
    offloaded = spread(numbered(4, 2), LINE, Shard(0))
    with site() as group, pytest.MonkeyPatch.context() as patch:
        patch.setattr(DeviceMesh, "device_type", own.type)
        mean = group.average({"copy": numbered(2).to(own), "shard": offloaded}, weight=1)
        for result in (mean, group.latest):
            assert (result["copy"].device, result["shard"].to_local().device) == (own, torch.device("cpu"))


def only_connecting_has_a_short_deadline():
    meeting._CONNECT_SECONDS = 3
    ranks = meeting.meet_ranks(str(RANK // 2))
    if RANK % 2 == 0:
        time.sleep(3.5)
    if RANK < 2:
        assert ranks.exchange("test", RANK) == [0, 1]
    elif RANK == 2:
        ranks._send(torch.ones(1), 1)
    else:
        assert ranks._received([[[0, 1]]], torch.float32, 0) == 1


def a_link_that_fails_or_hangs_ends_on_all_ranks():
    def hang(*_):
        threading.Event().wait()

    def interrupt(*_):
        os.kill(os.getpid(), signal.SIGINT)
        hang()

    meeting._CONNECT_SECONDS = 0.5
    if RANK == 1:
        os.environ["GLOO_SOCKET_IFNAME"] = "missing0"
    if RANK == 2:
        dist.ProcessGroupGloo = hang
    with pytest.raises(RankLost, match="GLOO_SOCKET_IFNAME"), site():
        pass
    meeting._CONNECT_SECONDS = 1000
    signal.signal(signal.SIGINT, signal.default_int_handler)
    dist.ProcessGroupGloo = interrupt
    with pytest.raises(KeyboardInterrupt), site():
        pass


CASES = {
    "placements": (
        every_placement_is_read_and_written_as_by_full_tensor,
        fsdp2_may_shard_what_tensor_parallelism_has_left,
    ),
    "groups": (
        interleaved_shards_are_averaged_with_a_site_that_has_copies,
        a_rank_may_have_nothing_of_a_tensor,
        shards_that_make_no_whole_are_refused_on_all_ranks,
        copies_that_differ_are_named,
        healthy_ranks_get_no_warning,
        plain_shards_are_refused_and_kept,
        a_result_stays_on_the_device_of_its_rank,
        only_connecting_has_a_short_deadline,
        a_link_that_fails_or_hangs_ends_on_all_ranks,
    ),
}

if __name__ == "__main__":
    faulthandler.dump_traceback_later(200, exit=True)
    dist.init_process_group("gloo")
    LINE = init_device_mesh("cpu", (4,))
    SQUARE = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    UPPER = DeviceMesh("cpu", [2, 3])
    for part in CASES[CASE]:
        part()
        print("passed:", part.__name__, flush=True)
    dist.all_reduce(torch.ones(1))  # rank 0 serves the store until all are done
    dist.destroy_process_group()
