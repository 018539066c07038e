"""A run goes on after a stop for a leak, and a policy file that only accepts a word adds no rule."""

import pytest

import p2pfl
from p2pfl.errors import PolicyError
from p2pfl.peer_protocol.member.site_rules import given_policy
from tests.script.course_backend.gate.kit import TOPOLOGIES
from tests.script.course_backend.gate.rows_leaks import SiteWith87Percent, SiteWith98Percent, StepBesideRecordNoise

pytestmark = pytest.mark.slow


def started_again(row, mended, topology, **arguments):
    """The scripts of a run whose culprit stops, and is started again as `mended`."""
    stops = []

    async def start(row, **arguments):
        async with p2pfl.Group(**arguments) as group:
            script = row(group.index, topology)
            await script.run(group)
        return script

    async def site():
        try:
            return await start(row)
        except PolicyError as error:
            stops.append(error.rules)
        return await start(mended, **arguments)

    scripts = p2pfl.simulate(site, nodes=4, train_seconds=0.01, settings=TOPOLOGIES[topology]).results
    assert stops == [(row.word,)]
    return scripts


@pytest.mark.parametrize("topology", ["peers", "star"])
def test_a_run_resumes_with_the_word_for_its_weight(topology):
    SiteWith98Percent.check(started_again(SiteWith98Percent, SiteWith98Percent, topology, accept="unequal_sums"))


@pytest.mark.parametrize("topology", ["peers", "star"])
def test_a_run_resumes_with_a_smaller_weight(topology):
    SiteWith87Percent.check(started_again(SiteWith98Percent, SiteWith87Percent, topology))


def test_a_mended_script_keeps_its_epsilon():
    class Mended(StepBesideRecordNoise):
        culprits = ()

    scripts = started_again(StepBesideRecordNoise, Mended, "peers")
    assert not any(each.options["noise"].budget.uncovered for each in scripts)


@pytest.mark.parametrize(("text", "rows"), [('accept = ["unequal_sums"]', None), ('require = "secure-sum"', 10)])
def test_only_a_file_with_rules_counts_the_rows_of_a_script(text, rows, tmp_path):
    (tmp_path / "policy.toml").write_text(text)
    assert given_policy(tmp_path / "policy.toml").min_rows == rows
