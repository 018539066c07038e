"""The files of a run keep what matters, and can be used elsewhere."""

import errno
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl import ConfigError
from p2pfl.consensus.replica import Derivation, Snapshot
from p2pfl.crypto.keyfile import write_secret
from p2pfl.errors import IdentityError
from p2pfl.journal.certificate import Certificate
from p2pfl.peer_protocol.calls.byte_arrays import ByteArrays
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.lineage import Stamp, extended, is_replaced
from p2pfl.peer_protocol.calls.results import GroupState, LostSum
from p2pfl.peer_protocol.member.older_models import older_models_in
from p2pfl.peer_protocol.status import pooled
from p2pfl.script.stored.group_model import stored_model
from tests.peer_protocol.folders import LARGE, finished, round_of


def test_thinning_keeps_the_extremes_of_each_curve_and_the_last_rounds(monkeypatch):
    monkeypatch.setattr(pooled, "MOST_BYTES", 5000)
    history = pooled.PooledHistory()
    for step in range(1, 500):
        numbers = {"loss": {10: 0, 20: 9}.get(step, 1), "score": {32: 5}.get(step, 1)}
        history.add(pooled.PooledResult(2 * step, 1, step, numbers, ()))
        history.add(pooled.PooledResult(2 * step + 1, 1, step, {f"counter {step}": 1}, ()))
    assert {10, 20, 32, *range(490, 500)} <= {each.round for each in history.results if "loss" in each.numbers}
    assert sum(len(each.line) for each in history.results) <= 5000


def test_results_from_before_the_lineage_are_trusted():
    lineage = ()
    for number in range(100):
        lineage = extended(lineage, Stamp(10 * number, number))
    stamps = [None, Stamp(5, 0), Stamp(509, 50), Stamp(510, 50)]
    assert [is_replaced(lineage, each) for each in stamps] == [False, False, False, True]
    assert len(lineage) == 64


def test_a_key_is_written_once_without_hard_links(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "no links")

    monkeypatch.setattr(Path, "hardlink_to", refuse)
    write_secret(tmp_path / "key", b"first", "identity")
    with pytest.raises(IdentityError, match="exists already"):
        write_secret(tmp_path / "key", b"second", "identity")
    assert (tmp_path / "key").read_bytes() == b"first"


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, LARGE])
async def test_an_older_model_does_not_need_the_last_state(size, tmp_path):
    await finished(tmp_path, 2, size, has_metric=True)
    for path in tmp_path.glob("0/kept-held-*"):
        path.unlink()
    with pytest.raises(ConfigError, match=r"kept-held.*rounds 0, 1 and 2"):
        stored_model(tmp_path / "0")
    assert [round_of(stored_model(tmp_path / "0", each).tensors["w"]) for each in range(3)] == [0, 1, 2]


async def test_a_model_of_another_past_is_not_exported(tmp_path):
    await finished(tmp_path, 2)
    model = older_models_in(tmp_path / "0")[1]
    model.path.rename(model._replace(stamp=Stamp(model.stamp.version, model.stamp.name ^ 1)).path)
    with pytest.raises(ConfigError, match="only rounds 0 and 2"):
        stored_model(tmp_path / "0", 1)


@pytest.mark.parametrize(
    ("lineage", "is_right"),
    [([(1, 7)], True), ([(1, 7), (4, 8)], True), ([(1, 7), (3, 8)], False), ([(1, 8)], False), ([], False)],
)
async def test_a_leader_cannot_stamp_the_past(lineage, is_right):
    before = GroupState(version=3, lineage=(Stamp(1, 7),))
    after = replace(before.losing(LostSum("session", None, "")), lineage=tuple(map(Stamp._make, lineage)))
    base, proposal = (Snapshot.of(ByteArrays(), state.held()) for state in (before, after))
    proposed = SimpleNamespace(base=base, snapshot=proposal, derivation=Derivation())
    wrong = await Commits("run", 0, None, before, is_masked=False).wrong_in(proposed, Certificate("run", 1, 1, "", ()))
    assert (not wrong) == is_right
