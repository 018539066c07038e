"""`p2pfl audit`: what the curious node gets, what the attacks make of it, and the page."""

import base64
import io
import math
import re
import signal
from pathlib import Path
from typing import Any

import orjson
import pytest
import torch
from matplotlib.image import imread

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.audit.eavesdropping import AUDITED, Eavesdropper
from p2pfl.course.audit.findings import Audit
from p2pfl.course.audit.pictures import audit_page
from p2pfl.course.audit.protection import audited_protection
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.sim.loop import run_virtual
from p2pfl.terminal.exit_codes import Exit
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]

HEART = Path(__file__).parents[2] / "published" / "heart.csv"
NOISE = {"mode": "ldp", "noise_multiplier": 2.0, "deterministic_noise": True}


def course(settings: dict[str, Any] | None = None, examples: object = None, **tables: Any) -> Setup:
    """Digits at four clients, which take one step on one example."""
    given = {"name": "fedavg", "rounds": 3, "evaluate": "none", **(settings or {})}
    if given["name"] in ("dpsgd", "dfedavgm"):
        given["evaluate"] = "test"
    usual = {"topology": {"n": 5}, "train": {"steps": 1, "batch_size": 1}}
    return prepare(from_mapping({"course": given, **usual, **tables}), data=examples)


def audited(setup: Setup, column: str = "") -> Audit:
    audit = Audit(Eavesdropper(setup, 1), 30, math.inf, column)
    audit.simulate()
    return audit


def change(setup: Setup, seat: int) -> torch.Tensor:
    return run_virtual(setup.learner(seat, Inline()).fit(setup.model.initial, 0)).params - setup.model.initial


def seen(setup: Setup) -> torch.Tensor:
    first = Eavesdropper(setup, 1).listen(2, lambda: None)[0]
    return first.after - first.before


@pytest.mark.parametrize("settings", [*({"name": name} for name in AUDITED), {"name": "dpsgd", "order": "combine"}])
def test_the_curious_node_reads_the_update_of_each_audited_algorithm(settings: dict[str, Any]) -> None:
    setup = course(settings)
    torch.testing.assert_close(seen(setup), change(setup, 1), atol=1e-6, rtol=0)


def test_of_a_secure_sum_it_gets_only_the_mean() -> None:
    star = course({"privacy": "secagg", "weights": "equal"})
    full = course({"name": "dpsgd", "privacy": "secagg-hood"}, topology={"family": "full", "n": 5})
    for setup in (star, full):
        mean = torch.stack([change(setup, seat) for seat in range(1, 5)]).mean(0)
        torch.testing.assert_close(seen(setup), mean, atol=1e-3, rtol=0)


def test_compression_and_noise_count_and_the_noise_of_a_trusted_server_does_not() -> None:
    true, sparse = change(course(), 1), seen(course(compress={"up": {"select": "top-k"}}))
    assert 0 < sparse.count_nonzero() < true.count_nonzero()
    torch.testing.assert_close(sparse[sparse != 0], true[sparse != 0], atol=1e-6, rtol=0)
    assert float(seen(course(privacy=NOISE)).std()) == pytest.approx(2.0, rel=0.1)
    torch.testing.assert_close(seen(course(privacy={**NOISE, "mode": "cdp"})), true, atol=1e-6, rtol=0)


def test_only_rounds_with_the_seat_count_also_in_a_sum() -> None:
    plain, summed = (
        course({"rounds": 6, "fraction": 0.5, "privacy": privacy}, topology={"n": 9}) for privacy in ("plain", "secagg")
    )
    rounds = [[each.round for each in audited(setup).glimpses] for setup in (plain, summed)]
    assert rounds[0] == rounds[1] and 0 < len(rounds[0]) < 6


def test_a_digit_is_recovered_from_batches_of_one_and_drawn() -> None:
    setup = course(train={"batch_size": 1})
    found = audited(setup).run("inversion of one step")
    assert (found.outcome, found.score, found.guessing) == ("succeeded", 1, 0) and found.pairs is not None
    assert any(found.pairs.true[0].equal(each) for each in setup.dataset.x[setup.shards[1].indices])
    page = audit_page("", "", [found], setup.dataset, audited_protection(Eavesdropper(setup, 1)))
    pictures = re.findall(r'base64,([^"]+)', page)
    assert len(pictures) == 2
    for each in pictures:
        pixels = torch.tensor(imread(io.BytesIO(base64.b64decode(each))))
        torch.testing.assert_close(pixels[..., 0], found.pairs.true[0, 0], atol=0.01, rtol=0)


@pytest.mark.parametrize("name", ["fedavg", full("dpsgd")])
def test_no_digit_is_recovered_under_dp_sgd_at_epsilon_three(name: str) -> None:
    privacy = {"mode": "ldp", "unit": "example", "epsilon": 3.0, "deterministic_noise": True}
    tiny = {**privacy, "epsilon": 0.0, "noise_multiplier": 1e-6}  # shows that the noise protects, and not the sampling
    private, clipped = (
        audited(course({"name": name}, train={"batch_size": 1, "steps": 4}, privacy=each)).run("inversion")
        for each in (privacy, tiny)
    )
    assert (private.outcome, private.score, clipped.outcome) == ("failed", 0, "succeeded")


def test_a_search_recovers_the_digit_of_a_cnn() -> None:
    assert audited(course(model={"name": "cnn", "hidden": [32]})).run("inversion").score == 1


def test_members_of_a_small_site_are_found_unless_there_is_noise() -> None:
    random = torch.Generator().manual_seed(0)
    data = torch.randn(200, 30, generator=random), torch.randint(2, (200,), generator=random)  # can only be memorised
    tables = {"topology": {"n": 3}, "train": {"epochs": 10}, "examples": data}
    plain, noised = (audited(course(**tables, privacy=each)).run("membership") for each in ({}, NOISE))
    assert (plain.outcome, noised.outcome) == ("succeeded", "failed")


@pytest.mark.smoke
def test_an_exact_row_counts_though_guesses_come_near_other_rows() -> None:
    setup = course(data={"source": str(HEART), "label": "ill", "drop": ["hospital", "test"]}, topology={"n": 3})
    assert audited(setup).run("inversion").score == 1


def test_classes_are_drawn_unless_there_is_noise() -> None:
    tables = {"topology": {"n": 3}, "train": {}, "model": {"name": "logistic"}}
    courses = (course({"rounds": 2}, **tables, privacy=each) for each in ({}, NOISE))
    plain, noised = (audited(each).run("class representatives") for each in courses)
    assert (plain.outcome, noised.outcome) == ("succeeded", "failed")


def test_a_property_is_inferred_unless_there_is_noise() -> None:
    tables = {"topology": {"n": 3}, "train": {}, "data": {"source": str(HEART), "label": "ill"}}
    secret = {**NOISE, "deterministic_noise": False}  # else each repeated round would have the same noise
    plain, noised = (audited(course(**tables, privacy=each), "age").run("property") for each in ({}, secret))
    assert plain.outcome == "succeeded" and "age" in plain.sentence
    assert noised.score is not None and plain.score is not None and noised.score < 0.96 < plain.score


def test_the_page_has_the_row_of_a_patient_in_its_units(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    lines = HEART.read_text().splitlines()
    (tmp_path / "h.csv").write_text("\n".join([lines[0].replace("rate", "<b>rate"), *lines[1:]]))
    table = ["--data", str(tmp_path / "h.csv"), "--label", "ill", "--partition.scheme", "iid", "--topology.n", "3"]
    single = ["--train.steps", "1", "--train.batch-size", "1", "--rounds", "1"]
    assert main(["audit", "digits", *table, *single, "--json", "--to", str(tmp_path / "a.html")]) == 0
    outcomes = {row["attack"]: row["outcome"] for row in map(orjson.loads, capsys.readouterr().out.splitlines())}
    assert len(outcomes) == 5 and outcomes["inversion"] == "succeeded"
    assert outcomes["class representatives"] == outcomes["inversion of one step"] == "does not apply"
    page = (tmp_path / "a.html").read_text()
    true, found = ([*map(float, re.findall("<td>(.*?)<", row))] for row in page.split("<tr>")[2:4])
    assert found == pytest.approx(true, abs=0.05)
    assert true in [[float(cell) for at, cell in enumerate(line.split(",")) if at != 2] for line in lines[1:]]
    assert "&lt;b&gt;rate" in page and "<b>" not in page and "http" not in page and "Only an epsilon" in page


def test_output_and_page_name_the_epsilon_and_its_limit(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    table = ["--data", str(tmp_path / "h.csv"), "--label", "ill", "--partition.scheme", "iid", "--topology.n", "3"]
    noise = "--privacy.mode ldp --privacy.unit example --privacy.epsilon 3 --train.steps 1 --course.rounds 1"
    (tmp_path / "h.csv").write_text("x,ill\n" + "".join(f"{at % 7},{at % 2}\n" for at in range(200)))
    assert (
        main(["audit", "digits", *table, *noise.split(), "--data.labels", "0", "1", "--to", str(tmp_path / "a.html")])
        == 0
    )
    for text in (capsys.readouterr().out, (tmp_path / "a.html").read_text()):
        assert re.search(r"DP-SGD .*epsilon 3 for each example.* of \d attacks", text)
        assert "property of a whole site" in text and "Only an epsilon" not in text


@pytest.mark.parametrize(
    ("settings", "privacy", "name", "caveat"),
    [
        ({}, {}, "Without noise", "has none"),
        ({"privacy": "secagg"}, {}, "masked sum and no noise", "has none"),
        ({}, {"mode": "ldp", "epsilon": 2.0}, "ldp, epsilon 2 for each site", "about a site"),
        ({}, {"mode": "cdp", "noise_multiplier": 2.0}, "cdp, epsilon 3.71", "does not limit"),
        ({}, NOISE, "ldp, epsilon 3.71", "not valid"),  # three Gaussian releases at delta 1e-5
    ],
)
def test_each_protection_is_named(settings: dict[str, Any], privacy: dict[str, Any], name: str, caveat: str) -> None:
    found = audited_protection(Eavesdropper(course(settings, privacy=privacy), 1))
    assert name in found.name and caveat in found.caveat


def test_a_failed_inversion_gives_its_threshold_and_shows_each_candidate_once() -> None:
    tables = {"data": {"source": str(HEART), "label": "ill"}, "model": {"name": "logistic"}, "topology": {"n": 3}}
    found = audited(course(**tables, train={"steps": 1, "batch_size": 64})).run("inversion")
    error, guess, needed = map(float, re.findall(r"\d\.\d+", found.sentence))
    assert found.outcome == "failed" and 0 < needed < error and needed <= guess / 2 + 0.01
    assert found.pairs is not None and len(found.pairs.found) == 1  # both units of the layer give the same row


def test_a_category_is_named_in_words(tmp_path: Path) -> None:
    rows = "".join(f"{('Female', 'Male')[at % 2]},{at % 7},{at % 3 % 2}\n" for at in range(200))
    (tmp_path / "t.csv").write_text(f"gender,age,ill\n{rows}")
    setup = course(data={"source": str(tmp_path / "t.csv"), "label": "ill"}, topology={"n": 3})
    assert "gender is always Female" in audited(setup).run("property").sentence


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["fedavg", "dpsgd"])
def test_time_limits_the_simulation_and_the_attacks(name: str, caplog: pytest.LogCaptureFixture) -> None:
    audit = Audit(Eavesdropper(course({"name": name}), 1), 30, seconds=-1)
    audit.simulate()
    assert len(audit.glimpses) == 1 and not [each for each in caplog.records if each.levelname == "ERROR"]
    assert {audit.run(each).outcome for each in audit.attacks} == {"ran out of time", "does not apply"}


def test_an_interrupt_leaves_no_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ctrl_c: None) -> None:
    monkeypatch.setattr(Audit, "_check", lambda self: signal.raise_signal(signal.SIGINT))
    assert main(["audit", "digits", "--to", str(tmp_path / "a.html")]) == Exit.INTERRUPTED
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(
    "wrong",
    [
        "--seat 0", "--seat 99", "--rounds 0", "--seconds 0", "--to a.txt", "--to absent/a.html", "--property age",
        "--course.name fedem", "--data.test-share 0.001",
    ],
)  # fmt: skip
def test_a_mistake_names_its_option(wrong: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["audit", "digits", *wrong.split()]) == Exit.MISTAKE
    assert wrong.split()[0].strip("-").replace("-", "_") in capsys.readouterr().err
