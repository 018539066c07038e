"""`p2pfl.simulate` runs an ordinary script as all members of a group."""

import asyncio
import os
import random
import signal
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.cli.main import main
from p2pfl.errors import ConfigError, CourseError, UserError
from p2pfl.script.simulation.sharing import TensorOwners
from p2pfl.sim.loop import Stalled
from tests.script.simulation.forks import forked_simulations  # noqa: F401

pytestmark = pytest.mark.slow
HOUR = 3600
X = torch.randn(60, 3, generator=torch.Generator().manual_seed(1))
Y = X @ torch.tensor([1.0, -2.0, 3.0])


def rows(index, size):
    """Unequal parts of all rows."""
    return slice(None) if size == 1 else slice(*(0, 10, 30, 60)[index : index + 2])


def new_model():
    torch.manual_seed(0)
    return torch.nn.Linear(3, 1, bias=False)


def train(model, own):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in torch.randperm(len(Y[own])).split(5):
        optimizer.zero_grad()
        (model(X[own][batch]).flatten() - Y[own][batch]).square().mean().backward()
        optimizer.step()


def loss(model, own):
    return (model(X[own]).flatten() - Y[own]).square().mean().item()


def blocking(rows=rows, **options):
    model = new_model()
    with p2pfl.Group(run="first") as group:
        own = rows(group.index, group.size)
        torch.manual_seed(group.index)
        for round in group.rounds(model, 2, **options):
            train(model, own)
            round.average(weight=len(Y[own]))
            group.average({"loss": loss(model, own)}, weight=len(Y[own]))
        group.sum(len(Y[own]), name="rows")
    return model.weight.detach()


async def asynchronous():
    model = new_model()
    async with p2pfl.Group() as group:
        own = rows(group.index, group.size)
        torch.manual_seed(group.index)
        async for round in group.rounds(model, 2):
            await asyncio.sleep(3 - group.index)
            await asyncio.to_thread(train, model, own)
            await round.average(weight=len(Y[own]))
    return model.weight.detach()


def by_hand(parts, seeds):
    """FedAvg, in which each site has a generator of its own."""
    common = new_model()
    states = [torch.Generator().manual_seed(seed).get_state() for seed in seeds]
    for _ in range(2):
        total = 0
        for number, own in enumerate(parts):
            model = new_model()
            model.load_state_dict(common.state_dict())
            torch.set_rng_state(states[number])
            train(model, own)
            states[number] = torch.get_rng_state()
            total += model.weight.data * len(Y[own])
        common.weight.data = total / sum(len(Y[own]) for own in parts)
    return common


def last(history, name):
    return [each["value"] for each in history if each["name"] == name][-1]


PARTS = [rows(index, 3) for index in range(3)]


@pytest.fixture
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write(text, name="train.py"):
        (tmp_path / name).write_text(text)
        return name

    return write


@pytest.mark.parametrize("function", [blocking, asynchronous])
def test_a_function_gives_the_model_of_a_hand_written_loop(function):
    outcome = p2pfl.simulate(function, nodes=3)
    for weights in outcome.results:
        torch.testing.assert_close(weights, by_hand(PARTS, range(3)).weight, atol=1e-5, rtol=0)
    assert [site.counted for site in outcome.sites] == [2, 2, 2]


def test_work_for_threads_draws_from_its_own_members_generator():
    async def function():
        async with p2pfl.Group() as group:
            random.seed(group.index)
            await asyncio.sleep(100 - asyncio.get_running_loop().time())  # all wake at once
            return await asyncio.to_thread(random.random)

    assert p2pfl.simulate(function, nodes=3).results == [random.Random(index).random() for index in range(3)]


def unseeded():
    w = np.zeros(600)
    with p2pfl.Group() as group:
        first = random.random(), np.random.rand(), torch.rand(1).item()
        for round in group.rounds(w, 3, bits=8):
            w += np.random.randn(600) + random.random() + torch.rand(1).item()
            round.average()
    return first, w.tobytes()


def test_a_seed_repeats_a_run_bit_for_bit_also_on_other_threads_and_the_caller_keeps_its_state():
    def run(seed):
        return p2pfl.simulate(unseeded, nodes=3, seed=seed, settings={"world.profile": "wan"})

    def state():
        return random.getstate(), torch.get_rng_state().tolist(), dict(os.environ), [*sys.argv], time.sleep, sys.stdout

    before = state()
    first = run(1)
    assert state() == before
    with ThreadPoolExecutor(2) as threads:
        again, other = threads.map(run, [1, 2])
    assert (again.results, again.sites, again.virtual_seconds) == (first.results, first.sites, first.virtual_seconds)
    assert other.results[0][1] != first.results[0][1]
    assert len({draw for draws, _ in first.results for draw in draws}) == 9


async def test_in_an_event_loop_it_is_awaited_and_can_be_cancelled():
    assert len((await p2pfl.simulate(asynchronous, nodes=3)).results) == 3
    has_begun = threading.Event()

    def endless():
        with p2pfl.Group():
            has_begun.set()
            while True:
                pass

    task = asyncio.create_task(p2pfl.simulate(endless, nodes=3))
    await asyncio.to_thread(has_begun.wait)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled() and "P2PFL_SIMULATING" not in os.environ
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("site-")]


REAL = """
import asyncio, signal, socket, sys
import numpy as np, p2pfl
from parts.state import w

async def main():
    signal.signal(signal.SIGTERM, print)
    socket.getaddrinfo = None
    hosts = ["north.invalid:7700", "south.invalid:7700", "west.invalid:7700"]
    async with p2pfl.Group(peers=hosts, network_key="none.key", folder="real", metrics_listen=":9400") as group:
        async for round in group.rounds(w, 2):
            w[:] += group.index
            await round.average()
        print(f"{w[0]:.3f}", *sys.argv[1:], end="")
        sys.exit(0)

asyncio.run(main())
"""


def test_a_file_has_its_own_modules_and_arguments_and_touches_nothing_real(script, tmp_path, capsys):
    (tmp_path / "parts").mkdir()
    script("import numpy as np\nw = np.zeros(2)", "parts/state.py")
    handler = signal.getsignal(signal.SIGTERM)
    for _ in range(2):
        assert main(["simulate", script(REAL), "--nodes", "3", "--run", "a", "--", "--data", "{rank}.csv"]) == 0
        lines = capsys.readouterr().out.splitlines()
        assert sorted(lines[:3]) == [f"[{index}] 2.000 --data {index}.csv" for index in range(3)]
        assert "for 2 rounds with 3 sites" in lines[3]
        assert "leaves out" in lines[3]
    assert sorted(path.name for path in (tmp_path / "runs").iterdir()) == ["a", "a-earlier"]
    assert (tmp_path / "runs/a/site-2/real/group.lock").exists() and not (tmp_path / "real").exists()
    assert "parts.state" not in sys.modules and signal.getsignal(signal.SIGTERM) is handler


def test_groups_with_different_folders_are_different_runs():
    def folds():
        means = []
        for fold in (1.0, 2.0):
            with p2pfl.Group(folder=f"/srv/fold-{fold}") as group:
                means.append(group.average(fold, weight=1, name="fold"))
        return means

    outcome = p2pfl.simulate(folds, nodes=3)
    assert outcome.results == [[1, 2]] * 3 and [each["value"] for each in outcome.history] == [2]


def counting(rounds=3, weights=2):
    w = np.zeros(weights, np.float32)
    with p2pfl.Group() as group:
        for round in group.rounds(w, rounds):
            w += np.random.rand(weights)
            round.average(weight=1000 * (group.index + 1))


def test_the_slowest_member_sets_the_time():
    by_weight = p2pfl.simulate(counting, nodes=3, settings={"devices.examples_per_second": 10})
    assert [site.training_seconds for site in by_weight.sites] == pytest.approx([300, 600, 900])
    assert 900 < by_weight.virtual_seconds < 910
    assert all(site.sent_bytes > 2 * 150 * 900 for site in by_weight.sites)  # two idle links
    given = p2pfl.simulate(counting, nodes=3, train_seconds=100, settings={"devices.spread": 0.5})
    seconds = [site.training_seconds for site in given.sites]
    assert len(set(seconds)) == 3 and min(seconds) > 100 and max(seconds) < given.virtual_seconds < max(seconds) + 10


def test_links_limit_the_time_and_bytes_are_counted():
    outcome = p2pfl.simulate(counting, nodes=3, arguments=[2, 100_000], settings={"network.uplink_mbps": 1})
    least = 2 * (2 * 2 / 3) * 400_000  # in each round, two of three slices go out masked, and one sum to two members
    sent = sorted(site.sent_bytes for site in outcome.sites)
    assert least < sent[0] <= sent[-1] < 4 * least
    assert sent[-1] * 8e-6 < outcome.virtual_seconds < 3 * sent[-1] * 8e-6


def test_a_loop_of_bare_means_and_a_sleep_take_virtual_time():
    def own_loop():
        with p2pfl.Group() as group:
            for _ in range(2):
                time.sleep(50 * group.index)
                group.average(np.ones(3), weight=1)
                group.average(1.0, weight=1, name="loss")

    outcome = p2pfl.simulate(own_loop, nodes=3, train_seconds=10)
    assert [(round(site.training_seconds), site.counted) for site in outcome.sites] == [(20, 2), (120, 2), (220, 2)]


@pytest.mark.smoke
def test_a_scripts_clock_sees_its_sleeps():
    def timed():
        with p2pfl.Group():
            end = time.monotonic() + HOUR
            return sum(time.sleep(1000) or 1 for _ in range(10) if time.monotonic() < end)

    assert p2pfl.simulate(timed, nodes=3).results == [4] * 3


def test_torchs_modes_belong_to_one_member():
    async def function():
        async with p2pfl.Group() as group:
            if group.index == 1:
                torch.set_default_dtype(torch.float64)
            with torch.set_grad_enabled(group.index != 2):
                await group.sum(1)
                return torch.zeros(1).element_size(), torch.is_grad_enabled()

    assert p2pfl.simulate(function, nodes=3).results == [(4, True), (8, True), (4, False)]
    assert torch.get_default_dtype() is torch.float32


def test_autocast_and_inference_mode_belong_to_one_member():
    def modes():
        return (torch.ones(1, 1) @ torch.ones(1, 1)).dtype, torch.is_inference_mode_enabled()

    async def function():
        async with p2pfl.Group() as group:
            blocks = torch.autocast("cpu", torch.bfloat16), torch.autocast("cpu", torch.half), torch.inference_mode()
            with blocks[group.index]:
                await group.sum(1)
                within = modes()
                await group.sum(1)
            assert modes() == (torch.float32, False)
            return within

    expected = [(torch.bfloat16, False), (torch.half, False), (torch.float32, True)]
    assert p2pfl.simulate(function, nodes=3).results == expected and modes() == (torch.float32, False)


def test_a_gpu_that_starts_late_has_a_generator_for_each_member(monkeypatch):
    generator = torch.Generator()
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "init", lambda: monkeypatch.setattr(torch.cuda, "default_generators", (generator,)))

    def function():
        generator.manual_seed(int(os.environ["P2PFL_RANK"]))  # torch keeps only the last seed until CUDA starts
        with p2pfl.Group():
            torch.cuda.init()
            return generator.initial_seed()

    assert p2pfl.simulate(function, nodes=3).results == [0, 1, 2]


def test_a_killed_members_model_is_freed_before_it_starts_again(tmp_path):
    models = weakref.WeakSet()

    def function():
        models.add(model := new_model())
        assert len(models) <= 3
        with p2pfl.Group() as group:
            for round in group.rounds(model, 1):
                round.average()

    outcome = p2pfl.simulate(function, nodes=3, train_seconds=20, settings=outage(tmp_path, "1,10,0", "1,12,1"))
    assert outcome.sites[1].restarts == 1 and not models


def outage(tmp_path, *changes):
    (tmp_path / "trace.csv").write_text("\n".join(changes))
    return {"availability.trace": str(tmp_path / "trace.csv")}


def drawing(patience):
    w = np.zeros(2)
    draws = []
    np.random.seed(5)
    with p2pfl.Group(patience=patience, may_be_left_out=True) as group:
        np.random.rand(group.index)
        for round in group.rounds(w, 5, local=[draws]):
            draws.append(np.random.rand())
            round.average()
    return draws


def test_a_killed_script_starts_again_with_its_own_local_state(tmp_path, caplog):
    settings = outage(tmp_path, "1,250,0", "1,400,1")
    waited = p2pfl.simulate(drawing, nodes=4, arguments=[HOUR], train_seconds=100, settings=settings)
    assert waited.results == [np.random.RandomState(5).rand(index + 5)[index:].tolist() for index in range(4)]
    assert [(site.restarts, site.counted) for site in waited.sites] == [(0, 5), (1, 5), (0, 5), (0, 5)]
    assert caplog.text.count("site-1 is back") == 1  # as after a death, and not after a goodbye
    assert 700 < waited.virtual_seconds < 720
    missed = p2pfl.simulate(drawing, nodes=4, arguments=[0], train_seconds=100, settings=settings)
    assert missed.sites[0].counted == 5 > missed.sites[1].counted and missed.sites[1].has_ended
    assert [each["round"] for each in missed.history] == [1, 2, 3, 4, 5]


def test_a_member_that_returns_too_late_is_named_and_a_lost_majority_stalls(tmp_path):
    settings = outage(tmp_path, "3,150,0", "3,9000,1") | {"may_be_left_out": True}
    late = p2pfl.simulate(counting, nodes=4, train_seconds=100, settings=settings)
    assert [site.has_ended for site in late.sites] == [True, True, True, False] and late.virtual_seconds < 400
    assert "not ended at site-3" in repr(late)
    with pytest.raises(Stalled, match="site-0 waits for"):
        p2pfl.simulate(counting, nodes=3, train_seconds=100, settings=outage(tmp_path, "1,150,0", "2,150,0"))


def test_baselines_are_the_sites_alone_and_all_rows_in_one_place():
    outcome = p2pfl.simulate(lambda: blocking(outliers="skip"), nodes=3, baselines=True)
    alone = sum(loss(by_hand([own], [index]), own) * len(Y[own]) for index, own in enumerate(PARTS)) / 60
    everything = slice(None)
    assert last(outcome.baselines["alone"].history, "loss") == pytest.approx(alone, rel=1e-3)
    pooled = loss(by_hand([everything], [0]), everything)
    assert last(outcome.baselines["pooled"].history, "loss") == pytest.approx(pooled, rel=1e-2)
    assert last(outcome.history, "loss") == pytest.approx(loss(by_hand(PARTS, range(3)), everything), rel=1e-3)
    assert [last(each.history, "rows") for each in (outcome, *outcome.baselines.values())] == [60, 60, 60]


def test_a_site_that_stops_early_alone_counts_on_with_its_last_number():
    def stopping():
        with p2pfl.Group() as group:
            for round in group.rounds(np.zeros(2), 3):
                round.average()
                if group.average({"loss": 10.0 - round.number}, weight=1)[
                    "loss"
                ] <= 10 - group.index and group.size > len(group.members):
                    break
            group.sum(group.index, name="after")

    alone = p2pfl.simulate(stopping, nodes=3, baselines=True).baselines["alone"].history
    assert [(each["round"], each["value"]) for each in alone] == [(1, 10), (2, 28 / 3), (3, 9), (None, 3)]


def test_pooled_is_not_shown_if_the_script_reads_one_sites_rows():
    outcome = p2pfl.simulate(lambda: blocking(lambda index, size: PARTS[index], bits=8), nodes=3, baselines=True)
    pooled = outcome.baselines["pooled"]
    assert not pooled.history and "10" in pooled.refusal and "60" in pooled.refusal
    assert outcome.baselines["alone"].history and "pooled is not shown" in repr(outcome)


@pytest.mark.smoke
def test_a_baseline_that_fails_does_not_end_the_run_and_the_scripts_files_are_the_groups(tmp_path):
    def needs_others():
        with p2pfl.Group() as group:
            (tmp_path / "total").write_text(str(round(1 / (group.sum(1) - 1), 1)))

    outcome = p2pfl.simulate(needs_others, nodes=3, baselines=True)
    assert all("ZeroDivisionError" in each.refusal for each in outcome.baselines.values())
    assert (tmp_path / "total").read_text() == "0.5"


def shares_a_model(shared):
    with p2pfl.Group() as group:
        for round in group.rounds(shared, 1, local=[]):
            round.average()


def shares_local_state(shared):
    with p2pfl.Group() as group:
        for round in group.rounds(np.zeros(2), 1, local=[shared]):
            round.average()


def shares_in_its_own_loop(shared):
    with p2pfl.Group() as group:
        for _ in range(2):
            shared.weight.data += 1
            group.average(shared.state_dict(), weight=1)


def shares_an_unseen_model(shared):
    with p2pfl.Group():
        train(shared, slice(5))


@pytest.mark.parametrize(
    ("function", "shared"),
    [
        (shares_a_model, new_model),
        (shares_a_model, lambda: {"w": np.zeros(2)}),
        (shares_local_state, dict),
        (shares_in_its_own_loop, new_model),
        (shares_an_unseen_model, new_model),
    ],
)
def test_an_object_that_members_share_is_refused(function, shared):
    with pytest.raises(ConfigError, match="p2pfl launch"):
        p2pfl.simulate(function, nodes=3, arguments=[shared()])


def test_frozen_weights_and_constants_may_be_shared_but_a_baseline_leaves_no_trained_model():
    backbone = new_model().requires_grad_(False)
    constant = np.ones(3)
    models = [torch.nn.Sequential(backbone, torch.nn.Linear(1, 1)) for _ in range(3)]

    def function():
        with p2pfl.Group() as group:
            group.average(constant, weight=1)
            for round in group.rounds(models[group.index], 1):
                train(models[group.index], slice(5))
                round.average()

    assert all(site.has_ended for site in p2pfl.simulate(function, nodes=3).sites)
    with pytest.raises(ConfigError, match="p2pfl launch"):
        p2pfl.simulate(function, nodes=3, baselines=True)


@pytest.mark.smoke
def test_freed_memory_may_serve_another_member():
    owners = TensorOwners()
    addresses = []
    for member in range(20):
        weights = np.zeros(8)
        owners.claim(member, [("w", weights)])
        addresses.append(weights.ctypes.data)
    assert len(set(addresses)) < 20


def enter():
    with p2pfl.Group(peers=["north.invalid:7700"], network_key="none.key"):
        pass


def in_a_thread():
    with ThreadPoolExecutor() as threads:
        threads.submit(enter).result()


def in_another_loop():
    with asyncio.Runner() as runner:
        runner.run(p2pfl.Group().__aenter__())


def at_import():
    import entering  # noqa: F401


@pytest.mark.smoke
@pytest.mark.parametrize("function", [in_a_thread, in_another_loop, at_import])
def test_what_cannot_be_simulated_points_to_launch(function, script, tmp_path, monkeypatch):
    script("import p2pfl\nwith p2pfl.Group():\n    pass", "entering.py")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(UserError, match="p2pfl launch"):
        p2pfl.simulate(function, nodes=3)


FAILING = """
import p2pfl

with p2pfl.Group() as group:
    group.sum(1)
    share = 1 / (group.index - 2)
    group.sum(1)
"""


@pytest.mark.usefixtures("forked_simulations")
def test_an_error_is_shown_once_with_its_member_and_its_own_frames(script, capsys):
    assert main(["simulate", script(FAILING)]) == 1
    said = capsys.readouterr().err
    assert said.count("Traceback") == said.count("File ") == 1 and "line 6" in said and "site-2" in said
    with pytest.raises(ZeroDivisionError) as raised:
        p2pfl.simulate("train.py", nodes=3)
    assert "site-2" in raised.value.__notes__[0]
    with pytest.raises(CourseError, match="exit"):
        p2pfl.simulate(lambda: sys.exit(3), nodes=3)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--nodes 129", "course"),
        ("--nodes 0", "nodes"),
        ("--parallel 0", "parallel"),
        ("--lr 0.1", "-- --lr"),
        ("--train-seconds -1", "train_seconds"),
        ("--availability.split 0.5", "availability.split"),
        ("--world.profile moon", "world.profile"),
        ("--nodes 3", "p2pfl.Group"),
    ],
)
def test_mistakes(words, said, script, capsys):
    assert main(["simulate", script("pass"), *words.split()]) == 2
    assert said in capsys.readouterr().err


@pytest.mark.parametrize(
    ("keywords", "said"),
    [
        ({"node": 3}, "nodes"),
        ({"arguments": [1, 2, 3]}, "arguments"),
        ({"rounds": 3}, "rounds"),
        ({"folder": "."}, "empty"),
    ],
)
def test_mistakes_in_python(keywords, said):
    with pytest.raises(ConfigError, match=said):
        p2pfl.simulate(counting, **keywords)


def test_optuna_tunes_a_script():
    optuna = pytest.importorskip("optuna")

    def function(x):
        with p2pfl.Group() as group:
            group.average({"loss": float(x - group.index) ** 2}, weight=1)

    def objective(trial):
        return last(p2pfl.simulate(function, nodes=3, arguments=[trial.suggest_float("x", 0, 2)]).history, "loss")

    study = optuna.create_study(sampler=optuna.samplers.GridSampler({"x": [0, 1, 2]}))
    study.optimize(objective)
    assert study.best_params == {"x": 1} and study.best_value == pytest.approx(2 / 3)


def test_each_member_has_its_own_singletons_of_accelerate():
    accelerate = pytest.importorskip("accelerate")

    def function():
        with p2pfl.Group() as group:
            accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=group.index + 1)
            group.sum(1)
            return accelerator.gradient_accumulation_steps

    assert p2pfl.simulate(function, nodes=3).results == [1, 2, 3]
