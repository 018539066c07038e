"""Ledgers of p2pfl 0.1.0, from the folder `ledgers`: two clients, and a server that adds noise."""

import shutil
from pathlib import Path

import pytest

from p2pfl.errors import ConfigError, JournalError, PrivacySpent
from p2pfl.privacy import rdp
from p2pfl.privacy.host_ledgers import HostLedgers, usual_folder
from p2pfl.privacy.ledger import Limit, PrivacyLedger
from p2pfl.privacy.spent import Spent

WRITTEN = Path(__file__).parent / "ledgers"
CLIENTS = ("64c694bee375ebbb8670b630e7620562", "6910ea781856dd65285a05a19abcf976")
RUN = "3c0342becff69642"
ROUND = Spent(0.25)


@pytest.fixture
def older(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working folder with older ledgers."""
    monkeypatch.chdir(tmp_path)
    return Path(shutil.copytree(WRITTEN, tmp_path / ".p2pfl" / "privacy"))


def test_the_folder_does_not_depend_on_the_working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", "/data")
    assert usual_folder() == Path("/data/p2pfl/privacy")
    monkeypatch.setenv("XDG_DATA_HOME", "relative")
    monkeypatch.setenv("HOME", str(tmp_path))
    with HostLedgers(usual_folder()).of_data(1) as ledger:
        assert ledger.path == tmp_path / ".local/share/p2pfl/privacy/data-default.ledger"


def test_the_charges_of_an_earlier_version_count(tmp_path: Path, older: Path) -> None:
    """Each charge counts once, in full, for every body of data, because the files do not say which one it was."""
    with PrivacyLedger(CLIENTS[0], older / f"{CLIENTS[0]}.ledger") as one:
        curve = one.spent.curve
    for data in ("default", "patients"):
        ledgers = HostLedgers(tmp_path / "new", data, Limit(50.0))
        (sentence,) = ledgers.adopt_older()
        assert sentence.startswith("3 rounds that were charged in ")
        assert not list(ledgers.adopt_older())
        with ledgers.of_data(3) as ledger:
            assert ledger.spent == Spent(2.0, curve)
            assert len(curve) == len(rdp.ORDERS)
            assert len(ledger.of(RUN)) == 2, "its participations, too"
            ledger.charge("next", 0, ROUND, 0.0, 1e-5)
    assert sorted(path.name for path in older.iterdir()) == sorted(path.name for path in WRITTEN.iterdir())


def test_a_budget_that_an_earlier_version_spent_is_spent(tmp_path: Path, older: Path) -> None:
    ledgers = HostLedgers(tmp_path / "new", limit=Limit(6.0))
    assert len(list(ledgers.adopt_older())) == 1
    with ledgers.of_data(1) as ledger, pytest.raises(PrivacySpent):
        ledger.charge("next", 0, ROUND, 0.0, 1e-5)


def test_an_earlier_version_that_goes_on_is_caught_up_with(tmp_path: Path, older: Path) -> None:
    ledgers = HostLedgers(tmp_path / "new")
    assert len(list(ledgers.adopt_older())) == 1
    with PrivacyLedger(CLIENTS[1], older / f"{CLIENTS[1]}.ledger") as again:
        again.charge("later", 0, ROUND, 0.0, 1e-5)
    (sentence,) = ledgers.adopt_older()
    assert sentence.startswith("1 rounds ")


def test_a_folder_that_is_named_is_searched_as_well(older: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example the folder of a service that set --privacy-ledgers."""
    monkeypatch.chdir(older)
    ledgers = HostLedgers(older)
    assert len(list(ledgers.adopt_older())) == 1
    with ledgers.of_data(1) as ledger:
        assert len(ledger.charges) == 3


def test_a_coordinator_keeps_to_the_limit_of_its_host(tmp_path: Path) -> None:
    with HostLedgers(tmp_path, limit=Limit(1.0)).of_run("one") as ledger, pytest.raises(PrivacySpent):
        ledger.charge("one", 0, ROUND, 0.0, 1e-5)


@pytest.mark.parametrize("folder", ["new", ".p2pfl/privacy"])
def test_a_coordinator_goes_on_with_the_ledger_of_its_run(tmp_path: Path, older: Path, folder: str) -> None:
    for _ in range(2):
        with HostLedgers(tmp_path / folder).of_run(RUN) as ledger:
            assert ledger.spent == Spent(2.0)


def test_a_damaged_ledger_of_an_earlier_version_is_not_passed_over(tmp_path: Path, older: Path) -> None:
    damaged = older / f"{CLIENTS[1]}.ledger"
    damaged.write_bytes(damaged.read_bytes().replace(b"1.0", b"0.1", 1))
    with pytest.raises(JournalError, match="is damaged in line 2"):
        list(HostLedgers(tmp_path / "new").adopt_older())


@pytest.mark.parametrize("name", ["", "../other", "a/b", ".hidden", "x" * 65])
def test_a_name_is_that_of_a_file(tmp_path: Path, name: str) -> None:
    with pytest.raises(ConfigError, match="--privacy-data is"):
        HostLedgers(tmp_path, name)
