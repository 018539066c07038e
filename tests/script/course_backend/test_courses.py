"""A `Group` whose command names a topology, on virtual time."""

import json
import os
import time
from pathlib import Path

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.own_code import why_not_own_code, why_not_script
from p2pfl.errors import ConfigError, InvalidTree, PolicyError
from p2pfl.script.stored.group_model import stored_model
from tests.script.course_backend import script
from tests.script.course_backend.test_table import SITES, check_results
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
STAR = {"topology.family": "star"}
CONSENT = {"may_be_left_out": True}
RING = {"topology.family": "ring", "unmasked": True}
BOTH = pytest.mark.parametrize("topology", [STAR, RING], ids=["star", "ring"])


def run(function, settings, nodes=4, **more):
    return p2pfl.simulate(function, nodes=nodes, train_seconds=10, settings=settings, **more)


def counting(count=3, during=lambda group, round: None, **options):
    """Round r adds r times the mean of the indices. Gives the final number, and what `during` has returned."""
    w, seen = np.zeros(1, np.float32), {}
    with p2pfl.Group() as group:
        for round in group.rounds(w, count, **options):
            w += group.index * (round.number + 1)
            round.average()
            seen[round.number] = during(group, round)
            if seen[round.number] == "break":
                break
    return float(w[0]), seen


def in_ci(values, *chosen):
    return [pytest.param(each, marks=[pytest.mark.full] * (each not in chosen)) for each in values]


@pytest.mark.smoke
@pytest.mark.parametrize("topology", ["star", "torus"])
def test_a_function_equals_the_hand_written_loop_without_a_needless_warning(topology, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    settings = {"topology.family": topology, "may_be_left_out": topology == "torus"}
    run(script.main, settings, SITES[topology], arguments=["pytree"])
    check_results(topology)
    expected = ["sites' own models", "model of its own"] * (topology == "torus")
    assert all(words in each for words, each in zip(expected, caplog.messages, strict=True))


def fitting(count=12):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.03)
    with p2pfl.Group() as group:
        x = torch.randn(40, 4, generator=torch.Generator().manual_seed(group.index))

        def loss():
            return (model(x) - x.sum(1, keepdim=True)).square().mean()

        for round in group.rounds(model, count, local=[optimizer]):
            for _ in range(2):
                optimizer.zero_grad()
                loss().backward()
                optimizer.step()
            round.average(len(x))
            group.average({"loss": loss().item()}, weight=1)
        return group.average(loss().item(), weight=1), len(group.contributors)


JOINED = [name for name in CATALOGUE if not why_not_own_code(name, hooks=True)]
TAKEN = [name for name in JOINED if not (why_not_script({"course": {"name": name}}) or CATALOGUE[name].finds_layers)]


@pytest.mark.parametrize("name", in_ci(TAKEN, "fedbuff", "fedper", "adpsgd", "plexus"))
def test_every_algorithm_that_takes_a_script_fits_a_line(name):
    outcome = run(fitting, {"course.name": name, "unmasked": True})
    [(loss, sites)] = set(outcome.results)
    assert loss < (3 if name == "fedasync" else 1) and sites == 4  # from over 4; a round of fedasync has one update
    assert outcome.virtual_seconds < 290  # so no call has waited for its deadline


def test_scaffold_measures_the_steps_of_the_optimizer_and_removes_the_drift():
    def function():
        model = torch.nn.ParameterList([torch.zeros(1)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
        with p2pfl.Group() as group:
            for round in group.rounds(model, 12, local=[optimizer]):
                for _ in range(5):
                    optimizer.zero_grad()
                    ((1 + 2 * group.index) * (model[0] - group.index) ** 2 / 2).backward()
                    optimizer.step()
                round.average()
        return model[0].item()

    assert run(function, {"course.name": "scaffold"}, 3).results == pytest.approx([13 / 9] * 3, abs=1e-3)


FILES = [path.stem for path in sorted(Path(__file__).parents[3].glob("topologies/*.toml"))]


@pytest.mark.parametrize("file", in_ci(FILES, "campus-mesh", "three-hospitals"))
def test_every_topology_file_ends_with_the_mean(file):
    results = p2pfl.simulate(counting, arguments=[2], settings={"topology.file": file, "unmasked": True}).results
    [final] = {final for final, _ in results}
    assert final == pytest.approx(1.5 * (len(results) - 1), rel=1e-5)


def test_the_cohort_of_a_sampled_round_gets_its_mean_and_pools_among_itself():
    def during(group, round):
        model, inside = float(round.state[0]), set(group.contributors)
        return model, group.average(float(group.index), weight=1), set(group.contributors) == inside, round.counted

    results = run(counting, {**STAR, **CONSENT, "course.fraction": 0.5}, 6, arguments=[4, during]).results
    model = 0
    for round in range(4):
        cohort = {index: seen[round] for index, (_, seen) in enumerate(results) if round in seen}
        model += np.mean([*cohort]) * (round + 1)
        assert [*cohort.values()] == [(pytest.approx(model, abs=1e-4), np.mean([*cohort]), True, True)] * 3
    assert [final for final, _ in results] == pytest.approx([model] * 6, abs=1e-4)


ENDING = [STAR, RING, {"course.name": "pushsum", "unmasked": True}, {"topology.family": "hierarchy", "unmasked": True}]


@pytest.mark.parametrize("topology", ENDING, ids=["star", "ring", "pushsum", "hierarchy"])
@pytest.mark.parametrize("way", ["finish", "break"])
def test_an_early_stop_ends_the_run_with_that_model(topology, way, tmp_path, caplog):
    def during(group, round):
        if group.sum(round.number) >= 4:
            return group.finish() if way == "finish" else way
        return None

    results = run(counting, topology, arguments=[20, during], folder=tmp_path).results
    [stored] = p2pfl.load_run(tmp_path).values()
    assert stored.item() == pytest.approx(4.5, abs=0.1) and all([*seen] == [0, 1] for _, seen in results)
    is_behind = way == "break" and topology in ENDING[1:3]
    assert ({final for final, _ in results} != {stored.item()}) == ("in place of break" in caplog.text) == is_behind


def test_an_edge_makes_several_of_the_scripts_rounds_in_one_of_the_course():
    settings = {"topology.family": "hierarchy", "course.edge_rounds": 2, "unmasked": True}
    final, seen = run(counting, settings, arguments=[4, lambda _, round: float(round.state[0])]).results[0]
    assert seen[0] < 1.5 and (seen[1], final) == (4.5, 15)


def test_both_sides_of_a_split_say_so_and_pool_without_the_first_host(tmp_path):
    def function():
        counts = []
        with p2pfl.Group() as group, pytest.raises(p2pfl.RoundsAbandoned, match="only 2 of 6"):
            for round in group.rounds(w := np.zeros(1, np.float32), 3):
                w += group.index
                round.average()
                counts.append(group.sum(1))
        return w[0], counts

    settings = {"topology.family": "ring", "unmasked": True, **outage(tmp_path, "0,15,0", "3,15,0")}
    results = run(function, settings, 6, folder=tmp_path / "run").results
    assert results[1][0] == results[2][0] != results[4][0]
    assert all(results[site][1] == [6, 4, 4] for site in (1, 2, 4, 5))
    for site, description in ((1, "the last model of a minority"), (0, "this site's own model after round 1")):
        stored = stored_model(tmp_path / "run" / f"site-{site}" / "state")
        assert stored.description.startswith(description)
        assert ("only 2 of 6" in " ".join(stored.warnings)) == (site == 1)


@BOTH
def test_a_site_that_dies_after_its_update_has_left_keeps_that_round_in_its_local_state(topology, tmp_path):
    def function():
        own = {"rounds": []}
        with p2pfl.Group() as group:
            for round in group.rounds(w := np.zeros(1), 3, local=[own]):
                w += group.index * (round.number + 1)
                time.sleep(20 * (group.index == 0))
                round.average()
                own["rounds"].append(round.number)
        return own["rounds"]

    outcome = run(function, topology | outage(tmp_path, "1,45,0", "1,50,1"))
    assert outcome.sites[1].restarts == 1 and outcome.results == [[0, 1, 2]] * 4


EVALUATING = """
import time
import numpy as np
import p2pfl

with p2pfl.Group() as group:
    for round in group.rounds(w := np.zeros(1), 2, local=[{}]):
        w += round.number + 1
        round.average()
        with open(f"seen-{group.index}", "a") as seen:
            print(round.number, len(group.contributors), group.counted, file=seen)
        time.sleep(100)
"""


@pytest.mark.parametrize(("topology", "sites"), [(STAR, 4), (RING, 3)], ids=["star", "ring"])
def test_a_round_that_a_restart_repeats_has_the_contributors_of_its_mean(topology, sites, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(EVALUATING)  # an outage kills a file's process, but lets a function end its round
    run("train.py", topology | outage(tmp_path, "1,50,0", "1,52,1"))
    assert Path("seen-1").read_text().splitlines() == [f"0 {sites} True", f"0 {sites} False", f"1 {sites} True"]


def test_only_masked_values_leave_a_site(tmp_path):
    run(counting, STAR, arguments=[1, lambda group, _: group.sum(1)], folder=tmp_path)
    sent = "".join(file.read_text() for file in (tmp_path / "site-1").rglob("sent.jsonl"))
    kinds = {json.loads(line)["what"] for line in sent.splitlines()}
    private = {kind for kind in kinds if kind.startswith(("model update", "sums over"))}
    assert len(private) == 2 and all("masked" in kind for kind in private)


def test_buffers_half_weights_and_masks_of_attention_survive_the_vector_of_a_course():
    def function():
        model = torch.nn.BatchNorm1d(1).bfloat16()
        model.register_buffer("mask", torch.tensor([0, -torch.inf]))
        with p2pfl.Group() as group:
            for round in group.rounds(model, 2):
                model.weight.data += group.index
                model.num_batches_tracked += 2 * group.index
                round.average(group.index > 0)
        return model.weight.item(), model.num_batches_tracked.item(), model.mask.tolist()

    assert run(function, STAR | CONSENT).results == [(5, 8, [0, -np.inf])] * 4


@pytest.mark.parametrize("rounds", [2, 3])
def test_the_sites_are_warned_of_a_variance_that_momentum_makes_negative(rounds, caplog):
    def function():
        model = {"varying": np.ones(1, np.float32)}
        with p2pfl.Group() as group:
            for round in group.rounds(model, rounds):
                model["varying"][:] = 0.01
                round.average()

    run(function, {"course.name": "fedavgm", "unmasked": True}, 2)
    assert caplog.text.count("has made varying negative") == 1  # a simulation shows equal warnings once


@pytest.mark.parametrize("settings", [{}, STAR], ids=["peers", "star"])
def test_two_sites_work_unmasked(settings):
    assert run(counting, {**settings, "unmasked": True}, 2).results[0][0] == 3


@BOTH
def test_a_script_makes_two_runs_and_finds_a_finished_one(topology, caplog):
    def function():
        found = []
        for name in ("one", "two", "one"):
            with p2pfl.Group(run=name, masked=False) as group:
                for round in group.rounds(w := np.zeros(1), 2):
                    w += len(found) + 1
                    round.average()
                found.append(group.sum(float(w[0])))
        return found

    assert run(function, topology).results == [[8, 16, 8]] * 4 and "has finished after 2" in caplog.text


def within(action, **options):
    def function():
        with p2pfl.Group(**options) as group:
            action(group)

    return function


def loop(group, count=1, weight=1):
    for round in group.rounds(np.ones(1), count):
        round.average(weight)


NOISE = {"privacy.mode": "ldp", "privacy.epsilon": 8.0, "unmasked": True}
REFUSALS = [
    (counting, {"topology.family": "ring"}, "--unmasked"),
    (counting, {"course.name": "adpsgd"}, "--unmasked"),
    (counting, {**STAR, "course.fraction": 0.5}, "--unmasked"),
    (counting, {**STAR, "course.privacy": "secagg", "unmasked": True}, "course.privacy"),
    (counting, {**STAR, "course.fraction": 0.8}, r"course.fraction.*Group\(may_be_left_out=True\)"),
    (counting, {**STAR, "course.quorum": 0.8}, "course.quorum.*--may-be-left-out"),
    (counting, {**STAR, "course.deadline_seconds": 60}, "course.deadline_seconds.*--may-be-left-out"),
    (counting, {"topology.family": "full"}, "only some sites.*--may-be-left-out"),
    (counting, {**STAR, "course.rounds": 5}, "course.rounds"),
    (counting, {**STAR, "course.patience": 5}, "group.finish"),
    (counting, {"topology.file": "ring-16"}, "16 sites"),
    (counting, {"course.name": "fedem"}, "course.name"),
    (counting, {"course.name": "fedprox"}, "torch module"),
    (lambda: counting(momentum=0.9), STAR, "momentum.*diloco"),
    (lambda: counting(bits=8), STAR, "bits.*secagg.bits"),
    (lambda: counting(overlap=True), RING, "overlap.*gossip-diloco"),
    (lambda: counting(outliers="skip"), RING, "outliers.*course.robust"),
    (within(loop, patience=60), {"course.name": "fedbuff", "unmasked": True}, "patience.*waits for nobody"),
    (within(loop, patience=60), {"course.name": "adpsgd", "unmasked": True}, "patience.*waits for nobody"),
    (within(loop, policy=p2pfl.Policy(require="secure-sum")), RING, "secure-sum"),
    (within(loop, policy=p2pfl.Policy(require="noise")), STAR, "noise"),
    (within(lambda group: group.sum(1)), STAR, "no effect"),
    (within(lambda group: group.sum(1)), STAR | NOISE, "noise"),
    (within(lambda group: group.start_from(1)), STAR, "start_from"),
    (within(lambda group: group.sum(np.zeros(300_000))), STAR, "262,144"),
    (within(lambda group: [group.sum(np.zeros(1 + (group.index == 2))), loop(group)]), STAR, "differs"),
    (within(lambda group: loop(group, 1 + (group.index == 0))), STAR, "loop has 2 rounds"),
    (within(lambda group: [loop(group), loop(group)]), RING, "one loop"),
]


@pytest.mark.parametrize(("function", "settings", "said"), REFUSALS)
def test_what_cannot_take_effect_is_refused(function, settings, said):
    with pytest.raises((ConfigError, InvalidTree, PolicyError), match=said):
        run(function, settings)


def test_a_torus_of_16_gets_no_masks_since_its_sums_expose_the_opposite_site():
    with pytest.raises(ConfigError, match=r"node 10 is exposed to 0.*--unmasked"):
        run(counting, {"topology.file": "torus-16"}, 16)


def test_a_seed_repeats_a_masked_run():
    assert len({str(run(fitting, STAR, 3, arguments=[2]).results) for _ in range(2)}) == 1


def test_a_report_compares_the_topologies_by_time_and_bytes(tmp_path, capsys):
    folders = {str(tmp_path / name): settings for name, settings in {"peers": {}, "star": STAR, "ring": RING}.items()}
    for folder, settings in folders.items():
        run(fitting, settings, arguments=[2], folder=folder)
    assert main(["report", *folders, "--json", "--html", str(tmp_path / "page.html")]) == 0
    rows = [*map(json.loads, capsys.readouterr().out.splitlines())]
    assert [row["course"] for row in rows][1:] == ["fedavg on star", "dpsgd on ring"]
    assert all(20 < row["virtual_seconds"] < 30 and row["bytes"] > 10_000 and row["updates"] == 8 for row in rows)
    page = (tmp_path / "page.html").read_text()
    assert "loss by simulated" in page and "loss by MB" in page and "sites in the mean by round" in page


def test_the_noise_of_a_course_reaches_the_model_and_sites_are_told_that_they_count_equally(caplog):
    [final] = {final for final, _ in run(counting, STAR | NOISE, arguments=[1]).results}
    assert final not in (0, 1.5) and "course.weights" in caplog.text


def test_a_site_with_other_settings_gets_no_seat():
    def function():
        is_other = os.environ["P2PFL_RANK"] == "1"
        within(loop, masked=not is_other)()

    with pytest.raises(ConfigError, match=r"another course.*course\.privacy"):
        run(function, {"topology.family": "full"} | CONSENT)


def test_two_peers_are_told_of_unmasked():
    with pytest.raises(p2pfl.P2pflError, match="--unmasked"):
        run(counting, {}, 2)


def test_the_coordinator_has_the_latest_model_of_an_unfinished_run(tmp_path, caplog):
    with pytest.raises(ZeroDivisionError):
        run(counting, STAR, arguments=[3, lambda _, round: 1 / (round.number - 1)], folder=tmp_path)
    [stored] = p2pfl.load_run(tmp_path).values()
    assert stored.item() == pytest.approx(4.5, abs=1e-4) and "unfinished" in caplog.text


def test_a_round_and_its_call_wait_for_a_dead_site_once_together(tmp_path):
    arguments = [3, lambda group, _: group.sum(1)]
    healthy = run(counting, STAR, arguments=arguments)
    hurt = run(counting, STAR | CONSENT | outage(tmp_path, "1,15,0"), arguments=arguments)
    assert hurt.results[0][1] == {0: 4, 1: 3, 2: 3}
    assert 20 < hurt.virtual_seconds - healthy.virtual_seconds < 35  # course.rejoin_seconds is 30


def test_a_call_does_not_wait_long_for_a_site_whose_mean_needs_the_others_to_go_on(tmp_path):
    """The restarted site gets the models again that its neighbours have sent while it was down."""
    settings = RING | outage(tmp_path, "2,15,0", "2,23,1")
    outcome = run(counting, settings, arguments=[4, lambda group, _: group.sum(1)])
    assert outcome.results[0][1] == {0: 4, 1: 4, 2: 4, 3: 4} and outcome.virtual_seconds < 70


def test_check_reads_the_course_file_of_a_script(tmp_path, capsys):
    file = tmp_path / "job.toml"
    file.write_text(ring := '[model]\nname = "script"\n[topology]\nfamily = "ring"\nn = 6\n')
    assert main(["check", str(file)]) == 2 and "course.privacy to 'plain'" in capsys.readouterr().err
    for mended in (f'{ring}[course]\nprivacy = "plain"', ring.replace("ring", "star")):
        file.write_text(mended)
        assert main(["check", str(file)]) == 0 and "is sound" in capsys.readouterr().out
