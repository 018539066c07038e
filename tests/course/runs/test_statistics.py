"""`statistics` from the command line, on hosts, and in the terminal, the report and the status."""

import asyncio
from dataclasses import replace

import orjson
import pytest

from p2pfl.cli.fuzz import fuzz_command
from p2pfl.cli.report import report_command
from p2pfl.cli.simulate import simulate_command
from p2pfl.cli.tune import tune_command
from p2pfl.course.build import prepare
from p2pfl.course.config import course_text, load_config
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.policy.disclosures import barred
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.course.policy.terms_page import terms_page
from p2pfl.course.runs.method_results import shown_result
from p2pfl.course.simulation.run import simulate
from p2pfl.course.status.stored import saved_status, stored_status
from p2pfl.course.trained_models.trained_model import open_run
from p2pfl.errors import ConfigError
from p2pfl.privacy.policy import Policy
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.kit import course, patients
from tests.end_to_end.process import places
from tests.node.kit import until
from tests.sweeps import full

pytestmark = pytest.mark.slow
MARKUP = "<b>[red]Ulm\x1b[2J"


def training(tmp_path, **settings):
    """The course file of a training at three sites."""
    for seat in range(4):
        days = [f"2024-03-{1 + row % 28:02d}" for row in range(60)]
        patients(tmp_path / f"{seat}.csv", town=[MARKUP] * 58 + [f"Secret{seat}", ""], day=days)
    usual = {"course": {"rounds": 3, "privacy": "secagg", "evaluate": "none", **settings}, "train": {"lr": 0.05}}
    (tmp_path / "course.toml").write_text(course_text(course(str(tmp_path / "{seat}.csv"), **usual)))
    return str(tmp_path / "course.toml")


def test_the_file_of_a_training_gives_tables_in_the_terminal_the_report_and_the_status(tmp_path, capsys):
    options = ["--course.name", "statistics", "--course.by", "diagnosis", "--course.sites"]
    assert simulate_command([training(tmp_path), *options, "--runs", str(tmp_path), "--run", "run"]) == 0
    simulated, folder = capsys.readouterr().out, tmp_path / "run"
    assert report_command([str(folder), "--html", str(tmp_path / "table.html")]) == 0
    reported, html = capsys.readouterr().out, (tmp_path / "table.html").read_text()
    assert reported in simulated
    assert all(text in reported for text in ("180 rows of 3 sites", "diagnosis = ill", "<10", "2024-03-1", "<b>[red]"))
    assert "\x1b" not in reported
    assert "<b>" not in html
    assert "Secret" not in html + reported
    shown = stored_status(folder).result
    assert all(f"<h2>{table.title}</h2>" in html and table.title in reported for table in shown.tables)
    assert [table.title for table in shown.tables][:3] == ["Groups", "Numbers", "Categories"]
    assert report_command([str(folder), "--json"]) == 0
    assert orjson.loads(capsys.readouterr().out)["rows"] == [180, 90, 90]
    for wrong in (lambda: open_run(folder), lambda: report_command([str(folder), str(folder)])):
        with pytest.raises(ConfigError, match=r"no model|no metrics"):
            wrong()
    figures = orjson.loads((folder / "report.json").read_bytes())
    figures["statistics"]["columns"][0]["mean"].pop()
    with pytest.raises(ConfigError, match="damaged"):
        shown_result(figures)


def test_commands_for_models_refuse_statistics(tmp_path):
    options = [training(tmp_path), "--course.name", "statistics", "--runs", str(tmp_path)]
    for command, arguments in (
        (fuzz_command, ["statistics"]),
        (tune_command, [*options, "--over", "course.min_rows=1,2"]),
        (simulate_command, [*options, "--keep-every", "1"]),
    ):
        with pytest.raises(ConfigError, match="statistics"):
            command(arguments)


@pytest.mark.smoke
def test_a_training_that_leaves_sites_out_cannot_be_described(tmp_path):
    with pytest.raises(ConfigError, match=r"course\.fraction"):
        load_config(training(tmp_path, privacy="plain", fraction=0.5), "statistics")


@pytest.mark.sockets
@pytest.mark.parametrize("family", [full("star"), "full"])
async def test_hosts_get_the_bytes_of_the_simulation_and_list_each_answer(tmp_path, family):
    config = load_config(training(tmp_path), "statistics")
    config = replace(config, topology=replace(config.topology, family=family))
    (tmp_path / "course.toml").write_text(course_text(config))
    expected = orjson.loads((await asyncio.to_thread(simulate, prepare(config))).result)
    own = (tmp_path / "2.csv").read_text().replace("age,pressure", "Years, PRESSURE").splitlines()
    (tmp_path / "2.csv").write_text("".join(f"{line},{'P' if row else 'name'}\n" for row, line in enumerate(own)))
    export = ["--column", "age=Years", "--columns", "years", "pressure", "diagnosis", "town", "day"]
    if family == "star":
        (tmp_path / "0.csv").unlink()
    hub = TrainerNode(
        *host_command(
            ["--course", str(tmp_path / "course.toml"), "--listen", ":0", "--single-rows", *places(tmp_path / "0")]
        )
    )
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        group.create_task(hub.run())
        await until(lambda: hub.node.seat is not None)
        for seat in "123":
            site = [
                "--seat",
                seat,
                "--data.source",
                str(tmp_path / f"{seat}.csv"),
                "--listen",
                ":0",
                "--single-rows",
                *places(tmp_path / seat),
            ]
            site += ["--privacy-ledgers", str(tmp_path / seat / "ledgers"), *export * (seat == "2")]
            group.create_task(TrainerNode(*host_command(["--peers", hub.node.addresses[0], *site])).run())
    for seat in range(4):
        folder = tmp_path / f"{seat}/runs/run"
        assert orjson.loads((folder / "report.json").read_bytes())["statistics"] == expected
        assert report_command([str(folder)]) == 0
        assert saved_status(folder).result == stored_status(folder).result is not None
    sent = [orjson.loads(line) for line in (tmp_path / "1/runs/run/sent.jsonl").read_bytes().splitlines()]
    answers = [(line["round"], line["what"]) for line in sent if line["what"] != Reveals.POOLED.value]
    if family == "star":
        assert answers == [
            *[(1, Reveals.SITE_NOTE.value)] * 2,
            *((at, Reveals.MASKED_SUMS.value) for at in (1, 1, 2, 3, 4)),
        ]
    else:
        assert [what for _, what in answers].count(Reveals.MASKED_SUMS.value) == 15


def terms_with(n=4, family="", **settings):
    return terms_of(course("a.csv", course={"name": "statistics", **settings}, topology={"n": n, "family": family}))


@pytest.mark.parametrize(
    ("terms", "policy", "site", "rules"),
    [
        ({}, {"require": "secure-sum", "min_threshold": 0.9}, {"rows": 10}, []),
        ({}, {}, {"rows": 9}, ["min_rows"]),
        ({"privacy": "plain"}, {"min_rows": 50}, {"rows": 49}, ["min_rows"]),
        ({"sites": True}, {}, {}, ["site_statistics"]),
        ({"sites": True}, {"site_statistics": True}, {}, []),
        ({"sites": True}, {}, {"trains": False}, []),
        ({"privacy": "plain"}, {"require": "secure-sum"}, {}, ['require = "secure-sum"']),
        ({}, {"require": "noise"}, {}, ['require = "noise"']),
        ({}, {"min_cohort": 4}, {}, ["min_cohort"]),
        ({"n": 3, "family": "full"}, {}, {}, []),
        ({"n": 3, "family": "full"}, {"require": "secure-sum"}, {}, ['require = "secure-sum"']),
        ({}, {"sessions_per_hour": 2}, {}, ["sessions_per_hour"]),
        ({}, {}, {"own_code": True, "without_torch": True}, ["own code"]),
    ],
)
def test_a_site_refuses_statistics_that_break_its_policy(terms, policy, site, rules):
    terms, policy, site = terms_with(**terms), Policy(**policy, single_rows=True, unmasked=True), SiteFacts(**site)
    found = breaches(policy, terms, site)
    assert [breach.rule for breach in found if breach.binding] == rules
    assert "trains the model" not in " ".join(terms_page(terms, site, policy, None, found, []))


@pytest.mark.parametrize(("privacy", "sums"), [("masked", Reveals.MASKED_SUMS), ("plain", Reveals.PLAIN_SUMS)])
def test_a_host_sends_nothing_about_its_rows_but_sums_and_names(privacy, sums):
    of_nodes = {Reveals.NOTHING, Reveals.NODE, Reveals.REFUSAL, Reveals.FAILURE, Reveals.COURSE, Reveals.SOURCES}
    allowed = set(Reveals) - barred(Policy(), terms_with(privacy=privacy))
    assert allowed - of_nodes == {sums, Reveals.SITE_NOTE, Reveals.POOLED}
