"""T-D5: whatever happens to the process or the disk, the ledger has every released round."""

import errno
import fcntl
import math
import multiprocessing
import os
import stat
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.errors import JournalError, PrivacySpent
from p2pfl.privacy import rdp
from p2pfl.privacy.gaussian import mu_for
from p2pfl.privacy.ledger import Limit, PrivacyLedger
from p2pfl.privacy.spent import Spent

ROUND = Spent(0.25)


def _filled(path: Path, rounds: int, cost: Spent = ROUND) -> bytes:
    with PrivacyLedger("data", path) as ledger:
        for round in range(rounds):
            ledger.charge("run", round, cost, 0.0, 1e-5)
    return path.read_bytes()


def test_goes_on_where_it_was(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "ledger"
    _filled(path, 3, Spent(0.1, (0.5,) * len(rdp.ORDERS)))
    with PrivacyLedger("data", path) as again:
        assert again.spent.mu_squared == pytest.approx(0.3)
        assert again.spent.curve == (1.5,) * len(rdp.ORDERS)
        again.charge("other run", 0, ROUND, 0.0, 1e-5)
        assert [len(again.of(run)) for run in ("run", "other run", "no run")] == [3, 1, 0]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700


@pytest.mark.slow
def test_a_crash_at_any_byte_loses_nothing_that_was_confirmed(tmp_path: Path) -> None:
    path = tmp_path / "ledger"
    before, after = len(_filled(path, 2)), len(_filled(tmp_path / "other", 3))
    whole = (tmp_path / "other").read_bytes()
    assert whole[:before] == path.read_bytes()
    for crash in range(before, after + 1):
        path.write_bytes(whole[:crash])
        with PrivacyLedger("data", path) as ledger:
            assert len(ledger.charges) == (3 if crash == after else 2)
            ledger.charge("run", 2, ROUND, 0.0, 1e-5)
        with PrivacyLedger("data", path) as ledger:
            assert len(ledger.charges) == (4 if crash == after else 3)


def test_is_on_the_disk_before_the_charge_returns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, synced = tmp_path / "ledger", []
    with PrivacyLedger("data", path) as ledger:
        real = os.fsync
        monkeypatch.setattr(os, "fsync", lambda file: (real(file), synced.append(path.read_bytes().count(b"\n"))))
        for round in range(3):
            ledger.charge("run", round, ROUND, 0.0, 1e-5)
            assert synced[-1] == round + 1


@pytest.mark.slow
@given(st.data())
@settings(max_examples=60)
def test_a_changed_line_is_noticed(tmp_path_factory: pytest.TempPathFactory, data: st.DataObject) -> None:
    path = tmp_path_factory.mktemp("ledger") / "ledger"
    content = bytearray(_filled(path, 3))
    last = content.rfind(b"\n", 0, -1) + 1
    at = data.draw(st.integers(0, last - 2))  # any byte of the first two lines
    content[at] ^= data.draw(st.integers(1, 255))
    path.write_bytes(content)
    with pytest.raises(JournalError, match="damaged"):
        PrivacyLedger("data", path)


@pytest.mark.parametrize("missing", [0, 1])
def test_a_line_that_is_missing_is_noticed(tmp_path: Path, missing: int) -> None:
    path = tmp_path / "ledger"
    lines = _filled(path, 3).splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:missing] + lines[missing + 1 :]))
    with pytest.raises(JournalError, match=f"line {missing + 1}"):
        PrivacyLedger("data", path)


def test_the_ledger_of_other_data_is_refused(tmp_path: Path) -> None:
    _filled(tmp_path / "ledger", 1)
    with pytest.raises(JournalError, match="line 1"):
        PrivacyLedger("other data", tmp_path / "ledger")


def test_a_negative_cost_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "ledger"
    path.write_bytes(_filled(path, 1).replace(b"0.25", b"-0.2"))
    with pytest.raises(JournalError, match="must not be negative"):
        PrivacyLedger("data", path)


def _spend(path: Path, seat: int) -> int:
    """Charge until the limit is reached. Returns the number of successful charges."""
    rounds = 0
    with PrivacyLedger("data", path, Limit((ROUND * 40).epsilon(1e-5)), seat) as ledger, suppress(PrivacySpent):
        while True:
            ledger.charge("run", rounds, ROUND, 0.0, 1e-5)
            rounds += 1
    return rounds


@pytest.mark.slow
def test_processes_that_charge_at_the_same_time_share_one_budget(tmp_path: Path) -> None:
    with ProcessPoolExecutor(4, multiprocessing.get_context("spawn")) as pool:
        rounds = list(pool.map(_spend, [tmp_path / "ledger"] * 4, range(4)))
    assert sum(rounds) == 40
    with PrivacyLedger("data", tmp_path / "ledger", seat=2) as ledger:
        assert ledger.spent.mu_squared == 10.0
        assert len(ledger.of("run")) == rounds[2]


def test_a_course_counts_the_other_nodes_of_a_run_not_and_those_of_other_runs(tmp_path: Path) -> None:
    most = (ROUND * 2).epsilon(1e-5)
    with PrivacyLedger("data", tmp_path / "ledger", seat=1) as one, PrivacyLedger("data", one.path, seat=2) as other:
        for ledger in (one, other, one, other):
            ledger.charge("run", 0, ROUND, most, 1e-5)
        assert one.spent_in("run") == other.spent_in("run") == ROUND * 2
        assert one.counted("run") == 2
        assert other.spent == ROUND * 4, "it has charged last, and knows of all"
        with pytest.raises(PrivacySpent, match=r"privacy\.epsilon_max of the course"):
            other.charge("next", 0, ROUND, most, 1e-5)


def test_waits_for_a_process_that_charges_and_not_for_ever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "ledger"
    _filled(path, 1)
    monkeypatch.setattr("p2pfl.privacy.ledger._LOCK_SECONDS", 0.0)
    with path.open("rb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(JournalError, match="has been locked by another process for"):
            PrivacyLedger("data", path)


def test_a_file_system_without_locks_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def without(file: object, operation: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", without)
    with pytest.raises(JournalError, match="cannot be used: No locks available"):
        PrivacyLedger("data", tmp_path / "ledger")


@pytest.mark.parametrize("harm", [Path.unlink, lambda path: os.truncate(path, 10)])
def test_a_ledger_that_is_cut_while_it_is_in_use_releases_nothing(tmp_path: Path, harm: Callable[[Path], None]) -> None:
    path = tmp_path / "ledger"
    _filled(path, 1)
    with PrivacyLedger("data", path) as ledger:
        harm(path)
        with pytest.raises(JournalError, match="was cut or deleted while it was in use"):
            ledger.charge("run", 1, ROUND, 0.0, 1e-5)
        with pytest.raises(JournalError, match="was closed"):
            ledger.charge("run", 1, ROUND, 0.0, 1e-5)


@pytest.mark.parametrize("cost", [Spent(math.inf), Spent(0.0, (math.inf,) * len(rdp.ORDERS))])
def test_a_round_without_noise_is_refused_and_does_no_harm(tmp_path: Path, cost: Spent) -> None:
    """A course may ask for so little noise that the cost is not a finite number. The ledger could not store it."""
    path = tmp_path / "ledger"
    with PrivacyLedger("data", path) as ledger, pytest.raises(PrivacySpent, match="epsilon is infinite"):
        ledger.charge("run", 0, cost, 0.0, 1e-5)
    assert not path.read_bytes()


def test_after_a_write_that_failed_nothing_is_released(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "ledger"
    with PrivacyLedger("data", path) as ledger:
        ledger.charge("run", 0, ROUND, 0.0, 1e-5)

        def full(_: int) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(os, "fsync", full)
        with pytest.raises(JournalError, match="No space left"):
            ledger.charge("run", 1, ROUND, 0.0, 1e-5)
        monkeypatch.undo()
        with pytest.raises(JournalError, match="was closed"):
            ledger.charge("run", 1, ROUND, 0.0, 1e-5)
        assert len(ledger.charges) == 1
    with PrivacyLedger("data", path) as again:
        assert len(again.charges) == 1


@pytest.mark.parametrize("kept", [True, False])
def test_refuses_when_the_budget_is_spent(tmp_path: Path, kept: bool) -> None:
    """T-D8: the error gives the reason, and a rejected round is not charged."""
    with PrivacyLedger("data", tmp_path / "ledger" if kept else None) as ledger:
        most = (ROUND * 4).epsilon(1e-5)
        for round in range(4):
            ledger.charge("run", round, ROUND, most, 1e-5)
        for _ in range(2):
            with pytest.raises(
                PrivacySpent, match=r"the privacy budget is spent: round 5 would make epsilon 4\.983 of"
            ):
                ledger.charge("run", 4, ROUND, most, 1e-5)
        assert ledger.spent.mu_squared == 1.0
        assert len(ledger.charges) == 4
        ledger.charge("run", 4, Spent(), most, 1e-5)


@pytest.mark.slow
def test_the_hosts_limit_is_that_of_another_accountant(tmp_path: Path) -> None:
    """An epsilon of 8 at delta 0.10, the old default for eight clients, is an epsilon of 17.5 at 1e-5."""
    accounting = pytest.importorskip("dp_accounting", reason="needs dp-accounting: pip install dp-accounting")
    mu = mu_for(8.0, 8**-1.1)
    epsilon = accounting.pld.PLDAccountant().compose(accounting.GaussianDpEvent(1 / mu)).get_epsilon(1e-5)
    assert epsilon == pytest.approx(17.53, abs=0.01)
    with PrivacyLedger("data", tmp_path / "ledger", Limit(epsilon * 0.999)) as ledger, pytest.raises(PrivacySpent):
        ledger.charge("run", 0, Spent(mu**2), 8.0, 8**-1.1)
    with PrivacyLedger("data", tmp_path / "ledger", Limit(epsilon * 1.001)) as ledger:
        ledger.charge("run", 0, Spent(mu**2), 8.0, 8**-1.1)
