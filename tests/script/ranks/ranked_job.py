"""Three sites in one job of five ranks: two with FSDP2, two with DDP, and one process. test_ranks.py runs it.

Each function is a part of a program that all ranks run, and asserts what this rank must see.
"""

import asyncio
import copy
import faulthandler
import os
import signal
import sys
import time
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor

from p2pfl import Group, InvalidTree, RankLost, SumLost, UserError
from p2pfl.errors import PolicyError
from p2pfl.script.peer_backend.program import Program
from p2pfl.script.ranks import meeting
from tests.peer_protocol.members import once, until

RANK = int(os.environ["RANK"])
SITE = RANK // 2
CASE, *HOSTS = sys.argv[1:]
TIMEOUT = 3  # of a site's own collectives, once it is under way


def group_of(run, **options):
    return Group(peers=HOSTS, listen=HOSTS[SITE], folder=f"site{SITE}", run=run, **options)


def alone(run, **options):
    return Group(peers=HOSTS[SITE], listen=HOSTS[SITE], run=run, masked=False, **options)


def network(dtype=torch.float32):
    """With a frozen layer, tied weights, a buffer, and a tensor with fewer rows than there are ranks."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5), nn.Linear(5, 1))
    model[0].requires_grad_(False)
    model[3].weight = model[1].weight
    model.register_buffer("steps", torch.zeros(2))
    return model.to(dtype)


def parallel(model):
    if SITE == 0:
        fully_shard(model[4], mesh=MESH)
        return fully_shard(model, mesh=MESH)
    if SITE == 1:
        model[4] = checkpoint_wrapper(model[4])
        return nn.parallel.DistributedDataParallel(model, process_group=OWN)
    return model


def whole(model):
    """As torch itself gathers and names it."""
    return get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))


def train(model, optimizer, site, rows=slice(None)):
    inputs = torch.randn(8, 3, generator=torch.Generator().manual_seed(site))[rows]
    for _ in range(2):
        optimizer.zero_grad()
        (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
    getattr(model, "module", model).steps += site


def fedavg(rounds):
    common = network()
    for _ in range(rounds):
        models = [copy.deepcopy(common) for _ in range(3)]
        for site, model in enumerate(models):
            train(model, torch.optim.SGD(model.parameters(), 0.1), site)
        states = [model.state_dict() for model in models]
        common.load_state_dict({name: sum((s + 1) * states[s][name] for s in range(3)) / 6 for name in states[0]})
    return common.state_dict()


def sites_train_as_by_fedavg():
    model = parallel(network())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    rows = slice(None) if SITE == 2 else slice(RANK % 2, None, 2)
    seen = []
    with group_of("fedavg") as group:
        for each in group.rounds(model, 9):
            train(model, optimizer, SITE, rows)
            with torch.no_grad():
                model(torch.ones(1, 3))  # leaves the root of FSDP2 unsharded
            each.average(weight=SITE + 1)
            seen.append((each.number, each.counted, group.sum(10**SITE), len(group.contributors)))
            if each.number == 2:
                train(model, optimizer, SITE, rows)
                break
        assert len(group.members) == 3 and group.node.id in group.members
        assert group.sum(group.is_leader * 1) == 1
    assert seen == [(number, True, 111, 3) for number in range(3)]
    torch.testing.assert_close(whole(model), fedavg(3), atol=1e-5, rtol=0)


def local_shards_return_bit_for_bit():
    def run(name, count, **options):
        model = parallel(network())
        head = getattr(model, "module", model)[4]
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        numbers = []
        with group_of(name, **options) as group:
            for each in group.rounds(model, count, local=[optimizer, head]):
                train(model, optimizer, SITE)
                each.average()
                numbers.append(each.number)
        tensors = [*head.parameters(), *(each for state in optimizer.state.values() for each in state.values())]
        return numbers, [each.to_local() if isinstance(each, DTensor) else each for each in tensors]

    _, saved = run("local", 2)
    numbers, restored = run("local", 2, accept="changed_run")
    assert not numbers
    torch.testing.assert_close(restored, saved, atol=0, rtol=0)
    if RANK == 1:  # as if its last save was lost
        max(Path("site0/runs").glob("local-*/local-state-*rank-1-of-2*")).unlink()
    dist.barrier()
    numbers, continued = run("local", 3, accept="unsaved_state")
    assert numbers == [2] and continued[2] == (4 if SITE == 0 else 6), "the steps of AdamW"


def overlapped_rounds_give_each_rank_its_share():
    def values(model):
        return torch.cat([whole(model)[name].flatten() for name in ("1.weight", "1.bias", "3.bias", "4.bias")])

    for run, stop, moves in (("overlap", None, {4, 5}), ("overlap and break", 5, {1, 2, 3, 4})):
        model = parallel(network())
        first = values(model)
        with group_of(run) as group:
            for each in group.rounds(model, 6 if stop is None else 9, overlap=True, bits=8):
                if each.number == stop:
                    break
                for tensor in filter(lambda tensor: tensor.requires_grad, model.parameters()):
                    tensor.detach().add_(SITE)
                each.average()
            moved = values(model) - first
            assert (group.average(moved, weight=1) - moved).abs().max() < 1e-5
        assert set(moved.round().tolist()) == moves, moved


def a_restart_loads_the_finished_model():
    model = parallel(network())
    with group_of("fedavg", accept="changed_run") as group:
        assert list(group.rounds(model, 9)) == []
    torch.testing.assert_close(whole(model), fedavg(3), atol=1e-5, rtol=0)


def trees_keep_their_kinds():
    model = parallel(network(torch.bfloat16))
    weight = (model.module if SITE == 1 else model)[1].weight
    with torch.no_grad():
        weight.fill_(SITE)
    with group_of("trees", accept="other_first_weights") as group:
        mean = group.average({"weight": weight, "rest": (np.full(2, SITE + 10.0 * (RANK % 2)), SITE)}, weight=1)
        assert mean["rest"][0].tolist() == [1, 1] and mean["rest"][1] == 1
        assert isinstance(mean["weight"], DTensor) == (SITE == 0) and mean["weight"].dtype == torch.bfloat16
        found = mean["weight"].full_tensor() if SITE == 0 else mean["weight"]
        assert found.shape == (5, 5) and (found - 1).abs().max() < 0.1 and group.latest["rest"][1] == 1
        assert group.sum(0.25 if SITE == 2 else 1) == 2.25
        for each in group.rounds({"weight": weight}, 1):
            with torch.no_grad():
                weight.fill_(2 * SITE)
            each.average(weight=1 - RANK % 2)  # only the first rank knows the count
    assert ((weight.full_tensor() if SITE == 0 else weight) - 2).abs().max() < 0.1


def a_lost_mean_gives_each_rank_its_own_weights_back():
    async def lose(go_on):
        raise SumLost("too many members have died")

    model = parallel(network())
    bias = list(model.parameters())[3].detach()
    seen = []
    with alone("lost") as group, pytest.MonkeyPatch.context() as patch:
        for each in group.rounds(model, 1):
            seen.append(whole(model)["1.bias"].clone())
            if len(seen) == 2:
                break
            bias += 1
            once(patch, Program, "ask", lose)
            each.average()
            assert not each.counted and whole(model)["1.bias"].equal(seen[0] + 1)
    assert each.number == 0 and seen[1].equal(seen[0] + 1) and whole(model)["1.bias"].equal(seen[0])


def ranks_that_differ_all_stop():
    def run(model, weight, **options):
        with alone("apart", **options) as group:
            for each in group.rounds(model, 2):
                train(model, torch.optim.SGD(model.parameters(), 0.1), SITE, slice(RANK % 2, None, 2))
                each.average(weight)

    for model, weight, words in ((network(), 1, "trained 1.bias apart"), (parallel(network()), 1 + RANK % 2, "1, 2,")):
        with pytest.raises(PolicyError, match=words) if SITE < 2 else nullcontext() as raised:
            run(model, weight)
        assert SITE == 2 or raised.value.rules == ("unequal_ranks",)
        run(model, weight, accept="unequal_ranks")


def optimizers_of_shards_are_found():
    def run(name, count):
        model = parallel(network())
        kind = partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.Adam, process_group=OWN)
        optimizer = (kind if SITE == 1 else torch.optim.Adam)(model.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        with alone(name, folder=f"site{SITE}") as group:
            for each in group.rounds(model, count):
                train(model, optimizer, SITE, slice(None))
                each.average()
                scheduler.step()
        return whole(model)

    run("continued", 2)
    torch.testing.assert_close(run("continued", 4), run("whole", 4))


def waiting_outlasts_the_time_out_of_collectives():
    with group_of("slow") as group:
        dist.distributed_c10d._set_pg_timeout(timedelta(seconds=TIMEOUT), OWN)
        if SITE == 2:
            time.sleep(TIMEOUT + 1)
        assert group.sum(1) == 3
        dist.distributed_c10d._set_pg_timeout(timedelta(minutes=5), OWN)


def all_ranks_get_each_error():
    model = parallel(network())
    with alone("errors") as group:
        with pytest.raises(InvalidTree, match="NaN"):
            group.average(float("nan"), weight=1)
        with pytest.raises(InvalidTree, match="is a str"):
            group.average("text" if RANK % 2 or SITE == 2 else 1.0, weight=1)
        with pytest.raises(InvalidTree, match="on another rank") if SITE < 2 else nullcontext():
            group.average(np.zeros(1 + RANK % 2), weight=1)
        for each in group.rounds(model, 1):
            with torch.no_grad():
                list(model.parameters())[3].fill_(float("nan"))
            with pytest.raises(InvalidTree, match=r"1\.bias has NaN"):
                each.average()
            break
        torch.testing.assert_close(whole(model), network().state_dict())
    if SITE < 2:
        with pytest.raises(UserError, match="every rank must make the same calls"), alone("unlike") as group:
            if RANK % 2 == 0:
                group.sum(1)
    else:
        with alone("unlike"):
            pass


async def a_deadline_ends_the_call_on_all_ranks():
    async with group_of("deadline") as group:
        if SITE == 0:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.3 if RANK else 60):
                    await group.sum(1, name="never")
            await asyncio.to_thread(Path("cancelled").touch)
        await until(Path("cancelled").exists)
        assert await group.sum(2) == 6


def rank_0_may_take_part_alone():
    dist.barrier()
    meeting._LONE_SECONDS = 0.2
    if RANK == 0:
        with alone("lone") as group:
            assert group.sum(5) == 5
    dist.barrier()
    if RANK == 1:
        with pytest.raises(UserError, match="barrier"), alone("lone"):
            pass
    meeting._LONE_SECONDS = 60
    dist.barrier()


def a_site_with_shards_sits_out_as_an_outlier():
    model = parallel(network())
    counted = []
    with group_of("outlier", masked=False) as group:
        for each in group.rounds(model, 2, outliers="skip"):
            with torch.no_grad():
                for weight in filter(lambda weight: weight.requires_grad, model.parameters()):
                    weight += 100 if (RANK, each.number) == (1, 0) else 0.01
            each.average()
            counted.append(each.counted)
    assert counted == [SITE != 0, True]
    torch.testing.assert_close(whole(model)["1.bias"], network()[1].bias.detach() + 0.02)


def all_ranks_skip_a_bad_batch_and_a_quiet_round():
    model = parallel(network())
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    seen = []
    with group_of("endless", may_be_left_out=True) as group:
        rounds = group.rounds(model)
        with pytest.raises(TypeError):
            len(rounds)
        for each in rounds:
            if each.number == 2:  # `finish` has come too late for this site
                each.average(0)
                continue
            is_bad = (SITE, len(seen)) in ((0, 0), (0, 2))
            optimizer.zero_grad()
            model(torch.full((2, 3), torch.nan if is_bad and RANK == 1 else 1.0)).sum().backward()
            optimizer.step()
            each.average((SITE, len(seen)) != (1, 1))
            seen.append((each.number, each.skipped))
            if each.number == 1 and each.counted:
                assert group.average(1.0, weight=1) == 1
                group.finish()
    expected = [(0, True)] * (SITE == 0) + [(0, False)] + [(1, True)] * (SITE < 2) + [(1, False)]
    assert seen == expected
    assert all(tensor.isfinite().all() for tensor in whole(model).values())


def a_dead_rank_ends_only_its_site():
    model = {"w": 0.0}
    with pytest.raises(RankLost) if SITE == 1 else nullcontext(), group_of("killed", masked=False) as group:
        for each in group.rounds(model, 3):
            if RANK == 3 and each.number == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            model["w"] += 1
            each.average()
    assert model["w"] == (1 if SITE == 1 else 3)


CASES = {
    "plain": (
        sites_train_as_by_fedavg,
        a_restart_loads_the_finished_model,
        waiting_outlasts_the_time_out_of_collectives,
    ),
    "special": (
        local_shards_return_bit_for_bit,
        overlapped_rounds_give_each_rank_its_share,
        trees_keep_their_kinds,
        a_lost_mean_gives_each_rank_its_own_weights_back,
        ranks_that_differ_all_stop,
        optimizers_of_shards_are_found,
        all_ranks_get_each_error,
        lambda: asyncio.run(a_deadline_ends_the_call_on_all_ranks()),
        a_site_with_shards_sits_out_as_an_outlier,
        all_ranks_skip_a_bad_batch_and_a_quiet_round,
        rank_0_may_take_part_alone,
    ),
}

if __name__ == "__main__":
    faulthandler.dump_traceback_later(200, exit=True)
    dist.init_process_group("gloo")
    OWN = [dist.new_group(ranks) for ranks in ([0, 1], [2, 3], [4])][SITE]
    MESH = DeviceMesh.from_group(OWN, "cpu")
    for part in (*CASES[CASE], a_dead_rank_ends_only_its_site):
        part()
        print("passed:", part.__name__, flush=True)
