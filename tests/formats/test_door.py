"""On the samples of all releases: reading changes nothing, and a kill within a migration loses nothing."""

import shutil
from itertools import count

import pytest

from p2pfl.formats.door import upgraded
from p2pfl.system.atomic import whole_file
from tests.releases.kit import FIFTH, FIRST, RELEASES, TENTH, unpacked
from tests.sweeps import full

pytestmark = pytest.mark.slow
SAMPLES = [
    (release, name) if release in (FIRST, FIFTH, TENTH) else full(release, name)
    for release in RELEASES
    for name in sorted(file.name.removesuffix(".tar.gz") for file in release.glob("*.tar.gz"))
]


class Killed(BaseException):
    pass


def files(home):
    return {path.relative_to(home): path.read_bytes() for path in home.rglob("*") if path.is_file()}


def upgrade_all(folder):
    upgraded(folder).save()
    for inner in sorted(path for path in folder.iterdir() if path.is_dir()):
        upgrade_all(inner)


def is_killed(home, monkeypatch, *, after):
    """Migrate all folders, but die in the middle of a file once so many are written."""
    written = count()

    def dying(path):
        if next(written) == after:
            path.with_name(f".{path.name}.part").write_bytes(b"half")
            raise Killed
        return whole_file(path)

    with monkeypatch.context() as patched:
        patched.setattr("p2pfl.formats.draft.whole_file", dying)
        try:
            upgrade_all(home)
        except Killed:
            return True
    return False


@pytest.mark.parametrize(("release", "sample"), SAMPLES, ids=lambda value: getattr(value, "name", value))
def test_a_migration_can_be_read_before_it_is_saved_and_survives_a_kill(release, sample, tmp_path, monkeypatch):
    stored = unpacked(sample, tmp_path / "stored", release)
    before = files(stored)
    drafts = {folder: upgraded(folder) for folder in stored.rglob("*") if folder.is_dir()}
    assert files(stored) == before

    upgrade_all(whole := shutil.copytree(stored, tmp_path / "whole"))
    after = files(whole)
    for name in (name for name in after if name.name in ("course.json", "given.json", "search.json")):
        read = drafts[stored / name.parent].read(name.name)
        assert read == upgraded(whole / name.parent).read(name.name)
    upgrade_all(whole)
    assert files(whole) == after, "a second migration finds nothing to do"

    killed = shutil.copytree(stored, tmp_path / "killed")
    while is_killed(killed, monkeypatch, after=0) and is_killed(killed, monkeypatch, after=1):
        pass  # Each start saves one more file, so the migration is killed at every one of them.
    assert files(killed) == after
