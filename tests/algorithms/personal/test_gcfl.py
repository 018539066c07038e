import math
import random
from dataclasses import replace
from itertools import combinations

import pytest
import torch

from p2pfl.algorithms.personal.gcfl import GCFL, GcflSettings, Splitting, halves, warping_distance
from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.errors import ConfigError
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import SingleUpdate
from tests.rounds.by_hand import descend, gradient, is_close, small

EAGER = GcflSettings(rounds=7, split_after=2, settled=10.0, apart=0.0, window=2)


def warped(a, b):
    """The squared distance, by trying every alignment."""
    if not a or not b:
        return 0.0 if not a and not b else math.inf
    return (a[0] - b[0]) ** 2 + min(warped(a[1:], b[1:]), warped(a[1:], b), warped(a, b[1:]))


def cheapest_cut(norms):
    """By trying every cut."""
    seats = sorted(norms)
    distance = {(a, b): warped(norms[a], norms[b]) ** 0.5 for a in seats for b in seats}
    sides = [[seats[0], *more] for size in range(len(seats) - 1) for more in combinations(seats[1:], size)]
    cuts = [[side, [seat for seat in seats if seat not in side]] for side in sides]
    return min(cuts, key=lambda cut: sum(max(distance.values()) - distance[a, b] for a in cut[0] for b in cut[1]))


@pytest.mark.parametrize("seed", range(5))
def test_distance_and_cut_agree_with_exhaustive_search(seed):
    draw = random.Random(seed)
    norms = {seat: [draw.random() for _ in range(4)] for seat in range(1, 7)}
    assert warping_distance(norms[1], norms[2]) == pytest.approx(warped(norms[1], norms[2]) ** 0.5)
    assert halves(norms) == cheapest_cut(norms)


@pytest.mark.slow
def test_it_is_the_algorithm_of_the_paper():
    played = small(GCFL, EAGER, n=6).play()
    own = dict.fromkeys(played.shards, played.model.initial)
    clusters, norms, counts = [list(own)], {seat: [] for seat in own}, []
    for round in range(EAGER.rounds):
        for seat, shard in played.shards.items():
            own[seat] = descend(played.model, own[seat], shard)
            norms[seat].append(float(gradient(played.model, own[seat], shard).norm()))
        for cluster in [each for each in clusters if round >= 2 and len(each) > 2 and len(norms[each[0]]) >= 2]:
            clusters.remove(cluster)
            clusters += cheapest_cut({seat: norms[seat][-2:] for seat in cluster})
            norms |= {seat: [] for seat in cluster}
        for cluster in clusters:
            own |= dict.fromkeys(cluster, torch.stack([own[seat] for seat in cluster]).mean(0))
        counts.append(len(clusters))
    assert played.metric("clusters") == counts and counts[1] == 1 and counts[-1] > 2
    assert all(is_close(played.params[seat], own[seat]) for seat in own)
    assert any(is_close(played.params[0], own[each[0]]) for each in clusters if len(each) == max(map(len, clusters)))


@pytest.mark.slow
@pytest.mark.parametrize("never", [{"settled": 0.0}, {"apart": 100.0}, {"split_after": 7}, {"window": 8}])
def test_without_a_split_it_has_the_bits_of_federated_averaging(never):
    plain = small(FEDAVG, FedAvgSettings(rounds=EAGER.rounds)).play()
    assert small(GCFL, replace(EAGER, **never)).play().bytes == plain.bytes


def test_a_restart_in_any_round_changes_nothing_while_clients_come_and_go():
    draw = torch.Generator().manual_seed(0)
    steady, restarted, params = Splitting(EAGER, 3), Splitting(EAGER, 3), torch.zeros(3)
    for round in range(14):
        seats = sorted(torch.randperm(7, generator=draw)[:4].tolist())
        updates = {seat: SingleUpdate(torch.rand(4, generator=draw), seat + 1.0) for seat in seats}
        state, restarted = restarted.state(), Splitting(EAGER, 3)
        restarted.resume(state)
        again, params = restarted.absorb_each(params, updates, round), steady.absorb_each(params, updates, round)
        assert torch.equal(again, params)
        assert all(torch.equal(restarted.serve_to(params, seat), steady.serve_to(params, seat)) for seat in range(8))
    assert steady.figures()["clusters"] > 2


@pytest.mark.parametrize("wrong", [{"window": 0}, {"settled": -1.0}])
def test_settings(wrong):
    with pytest.raises(ConfigError, match=f"course.{next(iter(wrong))}"):
        GcflSettings(**wrong)
