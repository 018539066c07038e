"""The folders of `group.rounds` in formats 6 to 8 open, and their program goes on in them."""

import asyncio
import json
import shutil
from dataclasses import replace

import numpy as np
import pytest

from p2pfl import Identity, InvalidTree, PolicyError, UserError
from p2pfl.consensus.snapshots import Snapshot, saved_snapshot
from p2pfl.consensus.voter import VOTE, Voter
from p2pfl.formats.group_states import as_proposed, is_beyond_checks
from p2pfl.peer_protocol.calls.byte_arrays import ByteArrays
from p2pfl.peer_protocol.calls.commits import stored_state
from p2pfl.peer_protocol.calls.own_pace import WorkTimer
from p2pfl.peer_protocol.calls.results import GroupState
from p2pfl.peer_protocol.calls.succession import successor
from p2pfl.peer_protocol.member.runs import KeptRun
from tests.peer_protocol.members import Hosts
from tests.releases.kit import EIGHTH, ELEVENTH, NINTH, SEVENTH, SIXTH, TENTH, TWELFTH, unpacked
from tests.releases.stored_programs import stored_program
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
SIZE = 1024
SHIFT = 5  # of the optima after the restart


class StoredRun:
    """A copy of one run of the sample, with its three hosts and its program."""

    def __init__(self, name, home, release=SIXTH, *, only_first_host=False):
        only, numbers = ("/0/", [0]) if only_first_host else ("", range(3))
        program = stored_program(unpacked("loops", home, release, only=only) / "loop_program.py")
        kind = "finished" if name in program["FINISHED"] else "killed"
        self.training = replace(program[kind.upper()][name], shift=SHIFT)
        self.hosts = Hosts(3, home / kind, latency=0.01, run=self.training.run)
        for number in numbers:
            self.hosts.identities[number] = Identity.load_or_create(home / kind / f"{number}/identity.key")

    async def restart(self, members=(0, 1, 2), **changes):
        for number in members:
            self.hosts.start(number, replace(self.training, **changes))
        return await self.hosts.outcomes()

    def journal(self, number):
        kept = KeptRun(self.hosts.folder / str(number), self.training.run, gone=())
        return kept.journal(kept.seat(self.hosts.identities[number].peer_id, is_masked=True).run)

    def voter(self, number):
        journal = self.journal(number)
        return Voter.restored(journal.run, journal.intact(VOTE))


def expected(stored, count, momentum=0.0, *, overlap=False):
    """The global model after `count` rounds, of which the release has made `stored`.

    Training is linear, so one model stands for the mean of the members. Their optima 0, 1 and 2 weigh 1, 2 and 3.
    """
    model, velocity, local = np.zeros((3, SIZE))
    optimum = 8 / 6 + np.linspace(0, 1, SIZE)
    part = slice(0)
    for number in range(count):
        if number == stored:
            optimum += SHIFT
        if number == stored or not overlap:
            local = model.copy()
            part = slice(0)
        local += (optimum - local) / 4
        local[part] = model[part]  # the fragment of the round before arrives
        part = np.split(np.arange(SIZE), 4)[number % 4] if overlap and number < count - 1 else slice(None)
        change = local[part] - model[part]
        velocity[part] = momentum * velocity[part] + change
        model[part] += change + momentum * velocity[part]
    return model


def assert_models(outcomes, weights, tolerance=1e-4):
    assert not [each for each in outcomes if isinstance(each, Exception)]
    for model, _, _ in outcomes:
        np.testing.assert_array_equal(model["w"], outcomes[0][0]["w"])
        np.testing.assert_allclose(model["w"].ravel(), weights, atol=tolerance)


each_finished = pytest.mark.parametrize(
    ("name", "rounds", "momentum"), [("complete", 6, 0.5), ("break", 3, 0), ("finish", 3, 0)]
)


@pytest.mark.smoke
@each_finished
async def test_one_host_reads_the_results_of_a_finished_run(name, rounds, momentum, tmp_path):
    outcomes = await StoredRun(name, tmp_path).restart(members=[1])
    assert_models(outcomes, expected(rounds, rounds, momentum))
    dropped = 2 if name == "finish" else 0  # the others had begun the next round when one member finished the loop
    assert outcomes[0][1:] == ([], 3 * rounds + dropped)


@pytest.mark.parametrize("release", sweep([SIXTH, NINTH], [NINTH]), ids=lambda release: release.name)
@each_finished
async def test_one_host_hands_a_finished_run_to_a_member_that_lacks_it(name, rounds, momentum, release, tmp_path):
    stored = StoredRun(name, tmp_path, release)
    shutil.rmtree(stored.hosts.folder / "2")
    for number in (1, 2):
        stored.hosts.start(number, stored.training)
    outcomes = await stored.hosts.outcomes(seconds=700)  # the holder stays, in case the other wants its newest run too
    assert_models(outcomes, expected(rounds, rounds, momentum))
    assert outcomes[0][1:] == outcomes[1][1:]


@each_finished
async def test_a_finished_run_is_not_trained_again(name, rounds, momentum, tmp_path):
    outcomes = await StoredRun(name, tmp_path).restart()
    assert_models(outcomes, expected(rounds, rounds, momentum))
    assert [trained for _, trained, _ in outcomes] == [[]] * 3


@pytest.mark.parametrize("has_unfinished_run", [False, True])
async def test_format_11_has_ended_normally_unless_a_run_is_unfinished(has_unfinished_run, tmp_path, monkeypatch):
    stored = StoredRun("finish", tmp_path, ELEVENTH)
    monkeypatch.setattr("p2pfl.script.loop.starts.own_arguments", lambda: ["finish"])
    monkeypatch.setattr("p2pfl.script.loop.starts.source_at", lambda path: None)
    monkeypatch.setattr("p2pfl.script.loop.starts.own_sources", dict)
    if has_unfinished_run:  # as after a kill in a later fold
        shutil.copytree(tmp_path / "killed/1/runs", tmp_path / "finished/1/runs", dirs_exist_ok=True)
    [outcome] = await stored.restart(members=[1])
    if has_unfinished_run:
        assert_models([outcome], expected(3, 3))
    else:
        assert isinstance(outcome, PolicyError) and outcome.rules == ("changed_run",)


@each_finished
async def test_a_finished_run_goes_on_with_a_larger_count(name, rounds, momentum, tmp_path):
    assert_models(await StoredRun(name, tmp_path).restart(count=7), expected(rounds, 7, momentum))


@pytest.mark.parametrize(
    ("name", "momentum", "tolerance"),
    [("plain", 0, 1e-4), ("momentum", 0.5, 1e-4), ("8-bits", 0, 0.3), ("overlap", 0.5, 1e-4)],
)
async def test_a_killed_run_goes_on(name, momentum, tolerance, tmp_path):
    outcomes = await StoredRun(name, tmp_path).restart()
    assert_models(outcomes, expected(3, 6, momentum, overlap=name == "overlap"), tolerance)
    assert [outcome[1:] for outcome in outcomes] == [([3, 4, 5], 9)] * 3


@pytest.mark.parametrize(("release", "means"), [(SIXTH, 3), (SEVENTH, 6), (EIGHTH, 6)], ids=["6", "7", "8"])
async def test_the_means_are_counted_from_format_7_on(release, means, tmp_path):
    run = StoredRun("momentum", tmp_path, release)
    assert_models(await run.restart(), expected(3, 6, 0.5))
    tally = stored_state(run.journal(0)).tally
    assert (tally.total, list(tally.counts.values())) == (means, [means] * 3)


async def test_an_upgrade_commits_the_places_in_the_list_and_format_8_has_them(tmp_path):
    async def index(group, number):
        await asyncio.sleep(5)
        return group.index

    upgraded = StoredRun("momentum", tmp_path / "7", SEVENTH).hosts
    assert await upgraded.run(index) == [0, 1, 2]
    for hosts in (upgraded, StoredRun("momentum", tmp_path / "8", EIGHTH).hosts):
        hosts.addresses.reverse()
        assert await hosts.run(index) == [0, 1, 2]


async def test_a_stored_pace_is_read(tmp_path):
    pace = WorkTimer(StoredRun("momentum", tmp_path, SEVENTH).journal(0)).summary
    assert pace.calls["rounds-1"].count >= 2


async def test_a_mean_that_was_only_endorsed_is_committed(tmp_path):
    run = StoredRun("endorsed", tmp_path)
    voters = [run.voter(number) for number in range(3)]
    assert len({voter.rounds for voter in voters}) == 1
    assert sum(voter.accepted is not None for voter in voters) >= 2
    assert_models(await run.restart(), expected(4, 6, 0.5))


@pytest.mark.parametrize("release", [SIXTH, SEVENTH, TENTH, ELEVENTH, TWELFTH], ids=["6", "7", "10", "11", "12"])
def test_a_voter_accepts_the_state_that_only_others_have_endorsed(release, tmp_path):
    """It builds the state anew, and must arrive at the very bytes that the release has proposed."""
    run = StoredRun("endorsed", tmp_path, release)
    number = next(number for number in range(3) if run.voter(number).accepted is not None)
    voter = run.voter(number)
    base, proposed = (
        saved_snapshot(run.journal(number), ByteArrays(), each.state) for each in (voter.committed, voter.accepted)
    )
    claimed = GroupState.of(proposed.state)
    members = [identity.peer_id for identity in run.hosts.identities.values()]
    honest = replace(successor(GroupState.of(base.state), claimed, members), lineage=claimed.lineage)

    def manifest_of(state):
        return Snapshot.of(ByteArrays(), as_proposed(state.held(), base.state, proposed.state)).manifest

    assert manifest_of(honest) == proposed.manifest
    assert manifest_of(replace(honest, step=honest.step + 1)) != proposed.manifest


def test_a_leader_cannot_drop_the_tally_by_naming_an_old_format():
    honest = GroupState().held()
    proposed = {name: value for name, value in honest.items() if name != "tally"} | {"format": 6}
    assert "tally" in as_proposed(honest, honest, proposed)
    assert not is_beyond_checks(honest, {})


async def test_a_module_goes_on_with_its_frozen_parameter_and_its_buffer(tmp_path):
    for model, _, _ in await StoredRun("frozen", tmp_path).restart():
        np.testing.assert_allclose(model.w.detach().ravel(), expected(3, 6, 0.5), atol=1e-4)
        assert model.base.tolist() == [1, 1]
        assert model.seen.item() == pytest.approx(6, abs=1e-4)  # a buffer gets no momentum


async def test_other_frozen_parameters_are_refused(tmp_path):
    run = StoredRun("frozen", tmp_path)
    other = run.training.model()
    other.base += 1
    for error in await run.restart(model=lambda: other):
        assert isinstance(error, InvalidTree) and "frozen" in str(error)


async def test_another_momentum_is_refused(tmp_path):
    for error in await StoredRun("momentum", tmp_path).restart(options={"momentum": 0.9}):
        assert isinstance(error, UserError) and "momentum is" in str(error)


def leaves(value, path=""):
    if not isinstance(value, dict):
        return {(path, repr(value))}
    return {leaf for name, child in value.items() for leaf in leaves(child, f"{path}.{name}")}


@pytest.mark.parametrize("name", ["finish", "8-bits", "overlap", "frozen"])
@pytest.mark.parametrize(
    "release", [SIXTH, SEVENTH, EIGHTH, NINTH, TENTH, ELEVENTH, TWELFTH], ids=["6", "7", "8", "9", "10", "11", "12"]
)
def test_no_stored_field_is_lost_in_reading(name, release, tmp_path):
    """A renamed field with a default raises no error, and few programs show the loss. New fields may be added."""
    run = StoredRun(name, tmp_path, release, only_first_host=True)
    then = saved_snapshot(run.journal(0), ByteArrays(), run.voter(0).committed.state).state
    now = GroupState.of(then).held()
    assert "facts/rounds-1" in then
    for key in then.keys() - {"format"}:
        if key.startswith("facts/"):
            # Only these two are dropped on purpose. They told which line of a script had made a result.
            kept = {
                name: each for name, each in json.loads(then[key]).items() if name not in ("is_ambiguous", "origin")
            }
            assert leaves(kept) <= leaves(json.loads(now[key]))
        else:
            np.testing.assert_array_equal(now[key], then[key])
