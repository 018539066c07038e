"""One script in each topology and in each place, stopped and started again, against a hand-written loop."""

import json
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from tests.end_to_end.process import free_port
from tests.preloaded import all_forked
from tests.script.course_backend import script

pytestmark = [pytest.mark.slow, all_forked, pytest.mark.sockets(patient=True)]
SITES = {"peers": 3, "star": 3, "ring": 4, "torus": 9, "hierarchy": 6}
SERVERS = {"star": 1, "hierarchy": 3}


def mixing(topology, weights):
    count = len(weights)
    if topology == "ring":
        equal = sum(np.roll(np.eye(count), shift, 1) for shift in (-1, 0, 1)) / 3
        around = equal @ weights
        others = (equal - np.eye(count) / 3) * weights / np.maximum.outer(around, around)
        return others + np.diag(1 - others.sum(1))
    if topology == "torus":
        return (
            np.array([[one // 3 == other // 3 or one % 3 == other % 3 for other in range(9)] for one in range(9)]) / 5
        )
    return np.tile(weights / weights.sum(), (count, 1))


def by_hand(topology):
    """The final models by site, and the curve."""
    indices = range(SITES[topology])
    targets, weights = np.array([*map(script.target_of, indices)]), np.array([*map(script.weight_of, indices)])
    scale = (weights / weights.mean())[:, None] if topology == "torus" else 1
    models, speeds, curve = np.zeros(targets.shape), 0, []
    for _ in range(script.ROUNDS):
        speeds = script.MOMENTUM * speeds + models - targets
        models = mixing(topology, weights) @ (models - script.LR * scale * speeds)
        curve.append(np.average(models[:, 0], weights=weights))
    return models if topology == "torus" else mixing("star", weights) @ models, curve


def options_of(topology):
    return ["--topology.family", topology] * (topology != "peers") + ["--unmasked"] * (topology == "ring")


def site_options(topology):
    return options_of(topology) + ["--may-be-left-out"] * (topology in ("torus", "hierarchy"))


@contextmanager
def running(commands):
    with ExitStack() as held:
        processes = []
        for command in commands:
            processes.append(held.enter_context(subprocess.Popen([sys.executable, "-m", "p2pfl", *map(str, command)])))
            held.callback(processes[-1].terminate if command[0] == "launch" else processes[-1].kill)
        yield processes


def run_twice(commands, sites):
    with running(commands("2")) as processes:
        while len([*Path().glob("stopped-*")]) < sites:
            assert all(each.poll() is None for each in processes)
            time.sleep(0.1)
    with running(commands("-1")) as processes:
        assert not any(each.wait(300) for each in processes)


def simulated(topology, kind):
    sites = SITES[topology]
    changes = (f"{site},{at},{is_up}" for at, is_up in ((250, 0), (255, 1)) for site in range(sites))
    Path("outage.csv").write_text("\n".join(changes))
    world = ["--train-seconds", "100", "--availability.trace", "outage.csv", "--run", "it"]
    assert main(["simulate", script.__file__, kind, "--nodes", str(sites), *site_options(topology), *world]) == 0
    assert [site["restarts"] for site in json.loads(Path("runs/it/rehearsal.json").read_text())["sites"]] == [1] * sites
    return "runs/it"


def launched(topology, kind):
    sites = SITES[topology]
    run_twice(lambda stop: [["launch", *site_options(topology), sites, script.__file__, kind, stop]], sites)
    return f"runs/script-launch-{sites}-{topology}".removesuffix("-peers")


def as_nodes(topology, kind):
    sites, servers = SITES[topology], SERVERS.get(topology, 0)
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(servers or sites)]
    Path("job.toml").write_text(f'model.name = "script"\ntopology.n = {sites + servers}')
    file = ["--course", "job.toml"] * bool(servers)

    def commands(stop):
        for seat in range(servers):
            own = ["--listen", hosts[seat], "--run", f"server-{seat}", "--identity", f"{seat}.key"]
            yield ["node", *options_of(topology), *file, *own, *["--peers", hosts[0]] * bool(seat)]
        for site in range(sites):
            place = ["--peers", hosts[0]] if servers else ["--listen", hosts[site], "--peers", *hosts]
            place += ["--folder", f"state-{site}"]
            yield ["node", script.__file__, kind, stop, *site_options(topology), *file, *place]

    run_twice(commands, sites)
    return "runs/server-0" if servers else "state-0"


IN_CI = {("star", as_nodes, "module"), ("ring", launched, "pytree"), ("hierarchy", simulated, "pytree")}
CELLS = [
    (each, place, kind) for each in SITES for place in (simulated, launched, as_nodes) for kind in ("module", "pytree")
]


@pytest.mark.parametrize(
    ("topology", "place", "kind"),
    [pytest.param(*cell, marks=[pytest.mark.full] * (cell not in IN_CI)) for cell in CELLS],
)
def test_a_cell_equals_the_hand_written_loop_and_exports_its_model(topology, place, kind, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    folder = place(topology, kind)
    printed = "".join(capfd.readouterr())
    assert "Traceback" not in printed and "verdict" not in printed
    assert not folder.startswith("runs/server") or f"p2pfl view {folder}\n" in printed
    models = check_results(topology)
    assert min(np.abs(models - p2pfl.load_run(folder)["w"].numpy()).max(1)) < 1e-5
    assert (
        main(["export", folder])
        == main(["status", folder])
        == main(["report", folder, "--metric", "first weight"])
        == 0
    )


def check_results(topology):
    models, curve = by_hand(topology)
    for index, model in enumerate(models):
        found = json.loads(Path(f"result-{index}.json").read_text())
        np.testing.assert_allclose([*found["w"], *found["curve"]], [*model, *curve], atol=1e-5)
        assert found["total"] == sum(map(script.weight_of, range(len(models)))) and found["sites"] == [len(models)] * 2
    return models
