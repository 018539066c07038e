"""A stock script with the callback decides as one trainer would on the sites' means; see deciding.py."""

import asyncio
import signal
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

import numpy as np
import pytest

import p2pfl
from tests.end_to_end.process import free_port
from tests.integrations import test_callbacks
from tests.integrations.deciding import KILL_SECOND, VICTIM, Script, Start, fedavg
from tests.peer_protocol.members import as_after_a_kill

pytestmark = [each for each in test_callbacks.pytestmark if each.name != "sockets"]
pytestmark.append(pytest.mark.filterwarnings("ignore:Checkpoint directory"))  # Lightning says so at each restart

# Each has a module deciding_NAME with `train(start, group)`, which returns an `Ending`.
TRAINERS = ["transformers", "lightning"]
TOPOLOGIES = {"peers": {}, "star": {"topology.family": "star"}}
SCRIPTS = {
    "early stopping": Script(stops_early=True, keeps_best=True),
    "a plateau": Script(has_plateau=True),
    "a best checkpoint": Script(keeps_best=True),
    "other evaluation steps": Script(stops_early=True, keeps_best=True, evaluates_each_step=True),
    "half the batch": Script(decays=True, later_batch=1),
    "twice the batch": Script(decays=True, later_batch=4),
    "a callback at one site": Script(stops_in=3),
}
# Round 1 is the best. So a kill in round 3 must not cost the patience, nor one in round 1 the best checkpoint.
KILLS = {"unbroken": None, "in training": (3, "training"), "scored": (2, "scored"), "best scored": (1, "scored")}


def cells():
    for name, script in SCRIPTS.items():
        for kill, place in KILLS.items():
            if script.monitors or kill == "in training" or (place is None and script.stops_in):
                yield pytest.param(script, place, id=f"{name}-{kill}")


def simulate(trainer, topology, script, place, folder):
    """Returns each site's ending, and its starts."""
    train = import_module(f"tests.integrations.deciding_{trainer}").train
    starts = defaultdict(list)

    def site():
        with p2pfl.Group() as group:
            start = Start(script, group.index, folder / str(group.index))
            if group.index == VICTIM and starts[VICTIM]:
                start.batch = script.later_batch
            elif group.index == VICTIM:
                start.killed_at = place
            starts[group.index].append(start)
            return train(start, group)

    settings = dict(TOPOLOGIES[topology])
    if place is not None:
        (folder / "trace.csv").write_text(f"{VICTIM},{KILL_SECOND},0\n{VICTIM},{KILL_SECOND + 2},1")
        settings["availability.trace"] = str(folder / "trace.csv")
    return p2pfl.simulate(site, nodes=3, train_seconds=0.01, settings=settings).results, starts


@pytest.mark.pairings
@pytest.mark.parametrize(("script", "place"), list(cells()))
@pytest.mark.parametrize("topology", TOPOLOGIES)
@pytest.mark.parametrize("trainer", TRAINERS)
def test_the_sites_decide_as_one_trainer_on_their_means(trainer, topology, script, place, tmp_path):
    levels, losses = fedavg(script) if place is None else fedavg(script, restarted_in=place[0])
    best = int(np.argmin(losses))
    endings, starts = simulate(trainer, topology, script, place, tmp_path)
    assert len(starts[VICTIM]) == (1 if place is None else 2)
    for index in range(3):
        ending = endings[index]
        assert ending.level == pytest.approx(levels[best if script.keeps_best else -1], abs=1e-4)
        if script.monitors:
            seen = {number: scores for start in starts[index] for number, scores in start.scores.items()}
            assert seen == {number: [pytest.approx(loss, abs=1e-4)] for number, loss in enumerate(losses)}
        if script.keeps_best:
            assert (ending.best_score, ending.best_level) == pytest.approx((losses[best], levels[best]), abs=1e-4)


@pytest.mark.sockets
@pytest.mark.parametrize("topology", TOPOLOGIES)
@pytest.mark.parametrize("trainer", TRAINERS)
def test_a_sigterm_leaves_the_run_unfinished(trainer, topology, tmp_path):
    """Only the main thread gets signals, so these sites are not simulated."""
    train = import_module(f"tests.integrations.deciding_{trainer}").train
    script = SCRIPTS["early stopping"]
    *hosts, server = [f"127.0.0.1:{free_port()}" for _ in range(4)]
    place = {"peers": hosts} if topology == "peers" else {"peers": server, "topology": "star", "sites": 3}

    def site(index, killed_at=None):
        with p2pfl.Group(listen=hosts[index], folder=tmp_path / f"state-{index}", **place) as group:
            return train(Start(script, index, tmp_path / str(index), killed_at=killed_at), group).level

    handler = signal.getsignal(signal.SIGTERM)
    with ThreadPoolExecutor(3) as pool:
        if topology == "star":
            pool.submit(asyncio.run, p2pfl.Group(listen=server, topology="star", sites=3).serve())
        others = pool.map(site, {0, 1, 2} - {VICTIM})
        try:
            with pytest.raises(SystemExit):
                site(VICTIM, killed_at=(1, "signal"))
        finally:
            signal.signal(signal.SIGTERM, handler)
        as_after_a_kill()
        found = [site(VICTIM), *others]
    levels, losses = fedavg(script)
    assert found == pytest.approx([levels[np.argmin(losses)]] * 3, abs=1e-4)


def test_the_task_has_its_best_round_where_the_kills_expect_it():
    _, losses = fedavg(SCRIPTS["early stopping"])
    assert (np.argmin(losses), len(losses)) == (1, 4)
