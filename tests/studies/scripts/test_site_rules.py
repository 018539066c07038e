"""A job changes where a script runs, and never what its site allows."""

import asyncio
import dataclasses
import tomllib

import pytest

import p2pfl
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.policy_reader import policy_of
from p2pfl.studies.scripts.job_policy import _STRICTER
from p2pfl.studies.scripts.served_script import ServedScript
from p2pfl.studies.sites.site_file import DataRules, ScriptRules, read_site_file
from p2pfl.studies.sites.site_notes import founder_notice, unused_rules
from tests.studies.kit import SITES, signer_of
from tests.studies.scripts.forked_sites import ForkedSites
from tests.studies.scripts.in_process import run_scripts_as_tasks
from tests.studies.scripts.kit import APPROVED, list_script
from tests.studies.scripts.test_consent import listing, started, submitted  # noqa: F401 - a fixture

ALL = 'require = "all-sites"'


def served(folder, of_file, of_table="", keys='partners = ["a"]'):
    list_script(folder, f"{keys}\npolicy = {{ {of_table} }}")
    if of_file is not None:
        (folder / "policy.toml").write_text(of_file)
    return ServedScript("fit", read_site_file(folder).scripts["fit"], folder, folder / "ledgers")


@pytest.mark.parametrize(
    ("looser", "stricter"),
    [
        ('require = "secure-sum"', ALL),
        ("min_rows = 1", "min_rows = 20"),
        ("min_cohort = 3", "min_cohort = 5"),
        ("min_threshold = 0.2", "min_threshold = 0.6"),
        ("sessions_per_hour = 0", "sessions_per_hour = 90"),
        ("sessions_per_hour = 100", "sessions_per_hour = 90"),
        ("example_epsilon_max = 8.0", "example_epsilon_max = 2.0"),
        ("epsilon_delta = 1e-3", "epsilon_delta = 1e-7"),
        ("unequal_sums = true", "unequal_sums = false"),
    ],
)
def test_the_stricter_rule_holds(tmp_path, looser, stricter):
    def rules_of(of_file, of_table):
        policy = served(tmp_path, of_file, of_table).policy
        return Policy(**{each.name: getattr(policy, each.name) for each in dataclasses.fields(Policy)})

    assert rules_of(None, looser) == rules_of(looser, "") == policy_of(tomllib.loads(looser))
    assert rules_of(looser, stricter) == rules_of(stricter, looser) == policy_of(tomllib.loads(stricter))


def test_each_rule_that_a_group_keeps_has_a_stricter_value():
    refused, idle = {"columns", "person"}, {"single_rows", "values", "code", "seeds", "site_statistics", "unmasked"}
    own_key = "may_be_left_out"  # it stands in the script's table itself
    assert {each.name for each in dataclasses.fields(Policy)} == {*_STRICTER, *refused, *idle, own_key}


@pytest.mark.parametrize("order", [1, -1])
def test_noise_and_masks_hold_together(tmp_path, order):
    script = served(tmp_path, *('require = "noise"', ALL)[::order])
    assert script.policy.noise_rule and script.policy.floors.needs_all_sites
    assert {'require = "noise"', ALL} <= {*script.offer().rules}


def test_a_table_loosens_neither_the_defaults_of_the_file_nor_its_own_delta(tmp_path):
    policy = served(
        tmp_path, "epsilon_delta = 0.1", "min_rows = 1, unequal_sums = true, example_epsilon_max = 1"
    ).policy
    assert (policy.min_rows, policy.unequal_sums, policy.epsilon_delta) == (10, False, Policy().epsilon_delta)


def test_the_variable_names_the_file_as_on_a_host(tmp_path, monkeypatch):
    (tmp_path / "other.toml").write_text("min_rows = 30")
    monkeypatch.setenv("P2PFL_POLICY", "other.toml")
    assert served(tmp_path, "min_rows = 20").policy.min_rows == 30


@pytest.mark.parametrize(
    ("of_file", "of_table", "keys", "cause"),
    [
        ('columns = ["age"]', "", "", "policy.toml.*columns"),
        ('person = "id"', "", "", "policy.toml.*person"),
        ("epsilon_max = 1", "example_epsilon_max = 8", "", "policy.toml.*epsilon_max"),
        ("min_row = 1", "", "", "policy.toml.*min_row"),
        (ALL, "", "", "all-sites.*partners"),
        (None, ALL, 'partners = ["a"]\nmay_be_left_out = true', "all-sites.*may_be_left_out"),
    ],
)
def test_a_rule_that_no_job_can_keep_stops_the_service(tmp_path, of_file, of_table, keys, cause):
    with pytest.raises(ConfigError, match=cause):
        served(tmp_path, of_file, of_table, keys)


@pytest.mark.slow
async def test_a_policy_that_is_written_while_the_service_runs_holds_for_the_next_job(tmp_path, started):  # noqa: F811
    async with listing(tmp_path) as sites:
        (tmp_path / "south" / "policy.toml").write_text("min_cohort = 5")
        job = await submitted(sites)
    assert job.state == "refused" and "south: its policy needs 6" in job.reason and not started


@pytest.mark.slow
async def test_a_policy_that_is_written_while_a_job_waits_holds_for_its_script(tmp_path, monkeypatch):
    errors = {}

    async def script(name):
        async with p2pfl.Group() as group:
            try:
                await group.average(0.5, weight=20)
            except PolicyError as error:
                errors[name] = error.rules
                await asyncio.Event().wait()

    run_scripts_as_tasks(monkeypatch, script)
    async with listing(tmp_path, north="") as sites:
        job = await submitted(sites)
        (tmp_path / "south" / "policy.toml").write_text("min_rows = 30")
        await sites["north"].approve(job.id)
        await asyncio.sleep(20)
    assert errors == {"south": ("min_rows",)}


@pytest.mark.slow
@pytest.mark.parametrize("rule", [ALL, "min_cohort = 5", "min_threshold = 0.75"])
async def test_a_job_that_has_waited_is_refused_if_the_site_would_now_stay_out(tmp_path, started, rule):  # noqa: F811
    for name in ("west", "absent"):
        list_script(tmp_path / name)
    south = f"{APPROVED}\npartners = {[*SITES, 'west', 'absent']}"
    async with listing(tmp_path, {"west": None, "absent": None}, north="", south=south) as sites:
        job = await submitted(sites, at=(*SITES, "west"))
        (tmp_path / "south" / "policy.toml").write_text(rule)
        await sites["north"].approve(job.id)
        assert (await sites["anna"].wait(job.id, 20)).state == "refused" and "south" not in started


def test_a_name_among_the_approved_submitters_is_the_founders_to_give():
    ids = (signer_of("north").peer_id,)
    for approved in (ids, ("anna",)):
        notice = founder_notice(
            {"[t]": ScriptRules("a.py", partners=ids, approved_for=approved)}, demands_masks=False, own=""
        )
        assert bool(notice) == (approved != ids)


@pytest.mark.slow
async def test_sessions_per_hour_counts_over_the_jobs_of_a_site(tmp_path, monkeypatch):
    sums = []

    async def script(name):
        async with p2pfl.Group() as group:
            try:
                for _ in range(2):
                    await group.average(0.5, weight=20)
                    sums.append((name, group.counted))
            except p2pfl.P2pflError:
                await asyncio.Event().wait()

    run_scripts_as_tasks(monkeypatch, script)
    four = {"west": None}
    list_script(tmp_path / "west", f"{APPROVED}\npolicy = {{ sessions_per_hour = 3 }}")
    async with listing(tmp_path, four) as sites:
        for _ in range(2):
            job = await submitted(sites)
            await asyncio.sleep(20)
            await sites["anna"].cancel(job.id)
            await asyncio.sleep(5)
    assert sums.count(("west", True)) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("partners", "at", "cause"),
    [
        ((*SITES, "west"), (), ""),
        ((*SITES, "west"), (*SITES, "own"), "lacks its partner west"),
        (SITES, (), "west is not among its partners"),
        ((*SITES, "west", "misspelt"), (), "lacks its partner misspelt"),
    ],
)
async def test_with_all_sites_a_site_joins_only_its_listed_partners(tmp_path, started, partners, at, cause):  # noqa: F811
    list_script(tmp_path / "west")
    list_script(tmp_path / "own", f"{APPROVED}\npartners = {[*partners]}\npolicy = {{ {ALL} }}")
    async with listing(tmp_path, {"west": None, "own": None}) as sites:
        job = await submitted(sites, at=at)
    assert job.state == ("refused" if cause else "running") and cause in job.reason
    assert ("own" in started) != bool(cause)


def test_a_data_set_that_lacks_a_rule_of_the_file_is_named():
    data = {"heart": DataRules("a.csv", policy=Policy(min_rows=5)), "lung": DataRules("b.csv", policy=Policy())}
    [line] = unused_rules(Policy(min_rows=10), data)
    assert "min_rows" in line and "[data.lung.policy]" in line


class ListingSites(ForkedSites):
    def prepare(self, folder):
        partners = {"north": [signer_of("any").peer_id], "south": ["east", "north"]}.get(folder.name)
        list_script(folder, f"partners = {partners}" if partners else "")
        if folder.name == "west":
            (folder / "policy.toml").write_text('require = "secure-sum"')


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
def test_a_site_says_that_the_founder_decides_unless_it_lists_ids(tmp_path):
    with ListingSites(tmp_path, (*SITES, "west")) as sites:
        ids = {each.name: each.id for each in sites["anna"].sites()}
        assert {name: sites.command(name, "id", "site.toml") for name in sites} == ids
    logs = {name: (tmp_path / name / "log.txt").read_text().splitlines() for name in sites}
    said = {name: [line for line in lines if "the founder decides" in line] for name, lines in logs.items()}
    assert {name: len(lines) for name, lines in said.items() if lines} == {"south": 1, "west": 1}
    assert "WARNING" in said["west"][0] and "WARNING" not in said["south"][0] and ids["west"] in said["west"][0]


@pytest.mark.parametrize(
    ("of_file", "key", "in_a_job", "between_jobs"),
    [(None, "", False, False), (None, "true", True, True), ("true", "", True, False), ("true", "false", False, False)],
)
def test_the_consent_of_site_toml_holds_in_a_job_and_between_jobs(tmp_path, of_file, key, in_a_job, between_jobs):
    script = served(tmp_path, of_file and f"may_be_left_out = {of_file}", keys=key and f"may_be_left_out = {key}")
    assert (script.policy.may_be_left_out, script.offer().may_be_left_out) == (in_a_job, between_jobs)


def test_a_consent_in_the_table_that_only_tightens_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"may_be_left_out.*\[scripts.fit\]"):
        served(tmp_path, None, "may_be_left_out = true")
