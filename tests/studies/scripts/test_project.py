"""The files that a script's digest covers, a module in place of a file, and the output folder of each job."""

import asyncio
import hashlib
import os
import sys
from types import SimpleNamespace

import msgspec
import pytest

from p2pfl.cli.main import main
from p2pfl.errors import ConfigError
from p2pfl.studies.jobs.jobs import JobView
from p2pfl.studies.jobs.script_request import SCRIPT, ScriptRequest
from p2pfl.studies.runners.script_child import _run_script
from p2pfl.studies.scripts.served_script import ServedScript
from p2pfl.studies.sites.control import SiteClient
from p2pfl.studies.sites.site_file import read_site_file
from p2pfl.studies.trainings import script_project
from p2pfl.studies.trainings.script_project import ProjectReader, digest_of_file
from tests.studies.kit import SITES
from tests.studies.scripts import kit
from tests.studies.scripts.test_consent import listing, started, submitted  # noqa: F401 - a fixture


def write(folder, *names, text=""):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def served(folder, keys='path = "fit.py"'):
    write(folder, "site.toml", text=f"[scripts.fit]\n{keys}")
    return ServedScript("fit", read_site_file(folder).scripts["fit"], folder, folder / "ledgers")


def test_which_files_count(tmp_path, capsys):
    covered = ["conf/model/small.yaml", "fit.py", "lib/steps.py", "out/mine.py", "params.json"]
    others = ["rows.csv", ".git/a.py", "env/pyvenv.cfg", "env/bin/a.py", "data/a.py", "out/0123abcd/last/model.py"]
    write(tmp_path, *covered, *others)
    (tmp_path / "lib" / "circle").symlink_to(tmp_path)
    keys = 'files = ["conf", "params.json"]\nexclude = ["data/"]\nfixed = ["--out=./out/{job}/last"]'
    served(tmp_path, f'path = "fit.py"\n{keys}')
    assert main(["sites", "--folder", str(tmp_path), "--files", "fit"]) == 0
    assert capsys.readouterr().out.splitlines() == [f"{hashlib.sha256().hexdigest()}  {name}" for name in covered]
    assert main(["sites", "--folder", str(tmp_path), "--files", "fat"]) == 2
    assert "run this at a site that lists it" in " ".join(capsys.readouterr().err.split())


def test_submit_tells_of_different_code_once(monkeypatch, capsys):
    notice = "The sites have different code."
    job = JobView(id="j", state="running", method=SCRIPT, data="fit", submitter="ana", sites=(), created=0, expires=1)
    job = msgspec.structs.replace(job, advice=notice)
    views = iter([job, msgspec.structs.replace(job, state="done")])
    monkeypatch.setattr(SiteClient, "__init__", lambda *_: None)
    monkeypatch.setattr(SiteClient, "submit_script", lambda *_, **__: job.id)
    monkeypatch.setattr(SiteClient, "job", lambda *_: job)
    monkeypatch.setattr(SiteClient, "wait", lambda *_: next(views))
    monkeypatch.setattr(SiteClient, "curves", lambda *_: [])
    monkeypatch.setattr("p2pfl.cli.studies._fetch", lambda *_: None)
    assert main(["submit", "--script", "fit"]) == 0
    out = capsys.readouterr().out
    assert "job j: running" in out
    assert out.count(notice) == 1


def test_equal_projects_in_other_places_have_one_digest(tmp_path):
    write(tmp_path, "a/fit.py", "a/steps.py", "b/src/train.py", "b/src/steps.py", "c/fit.py", "c/other.py")
    digest = served(tmp_path / "a").offered_digest
    assert served(tmp_path / "b", 'path = "src/train.py"').offered_digest == digest
    assert served(tmp_path / "c").offered_digest != digest


def test_a_look_reads_only_what_has_changed(tmp_path, monkeypatch):
    write(tmp_path, "fit.py", "lib/steps.py", "data/a.png")
    monkeypatch.setattr(script_project, "_SETTLED_SECONDS", -1)
    script = served(tmp_path)
    script.offer()
    with monkeypatch.context() as patch:
        patch.delattr(os, "scandir")
        patch.delattr("pathlib.Path.read_bytes")
        assert not script.is_edited
    for name in ("lib/steps.py", "lib/new/more.py"):
        write(tmp_path, name, text="edited")
        os.utime(tmp_path / "lib", (0, 0))  # the clock of the file system may not have ticked
        assert script.is_edited
        script.offer()


@pytest.mark.parametrize("limit", ["_MOST_ENTRIES", "_MOST_WATCHED"])
def test_a_tree_beyond_a_limit_is_refused_with_a_cure(tmp_path, monkeypatch, limit):
    write(tmp_path, "fit.py", *(f"data/{each}/a.png" for each in range(9)))
    monkeypatch.setattr(script_project, limit, 8)
    with pytest.raises(ConfigError, match=r"\[scripts.fit\].*over 8 .*exclude"):
        served(tmp_path)
    assert served(tmp_path, 'path = "fit.py"\nexclude = ["data"]').offered_digest


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ('path = "fat.py"', "fat.py cannot be read"),
        ('path = "fit.py"\nfiles = ["conf"]', "conf cannot be read"),
        ('path = "fit.py"\nfiles = ["site.toml"]', "no data in files"),
        ('path = "-m pack.fit"', 'write module = "pack.fit"'),
        ('module = "pack/fit.py"', "follows `python -m`"),
        ('module = "pack.fat"', "correct module"),
    ],
)
def test_a_mistake_is_named(tmp_path, monkeypatch, keys, cause):
    write(tmp_path, "fit.py")
    monkeypatch.setattr(script_project, "_MOST_BYTES", 10)
    with pytest.raises(ConfigError, match=cause):
        served(tmp_path, keys)


@pytest.mark.parametrize("place", ["site", "installed"])
def test_a_module_runs_as_with_python_m(tmp_path, monkeypatch, place):
    package = tmp_path / place / f"pack_{place}"
    write(package, "__init__.py", "steps.py")
    write(package, "fit.py", text="import sys\nfrom . import steps\nsys.exit(f'{__name__} {sys.argv[1]}')")
    monkeypatch.syspath_prepend(tmp_path / "installed")
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.chdir(tmp_path)
    module = f"{package.name}.fit"
    script = served(tmp_path / "site", f'module = "{module}"')
    assert script.file == package / "fit.py" and package.name not in sys.modules
    plan = SimpleNamespace(file=str(script.file), module=module, home=str(script.folder), arguments=("-e",))
    assert _run_script(plan).code == "__main__ -e"
    write(package, "steps.py", text="# edited")
    assert script.is_edited


@pytest.mark.slow
async def test_a_module_that_differs_is_told_and_one_edited_after_the_approval_is_refused(tmp_path, started):  # noqa: F811
    for name in SITES:
        write(tmp_path / name, "steps.py", text="old" if name == "east" else "new")
    async with listing(tmp_path, south="") as sites:
        job = await submitted(sites)
        assert "different code" in job.advice and "at east;" in job.advice
        write(tmp_path / "north", "steps.py", text="newer")
        await sites["south"].approve(job.id)
        await asyncio.sleep(5)
        job = await sites["anna"].job(job.id)
    assert job.state == "refused" and "north: its script has been edited" in job.reason and "north" not in started


@pytest.mark.slow
async def test_each_job_has_its_own_output_folder(tmp_path, monkeypatch, started):  # noqa: F811
    monkeypatch.setattr(kit, "TABLE", kit.TABLE.replace("rows.txt", "out/{{job}}"))
    async with listing(tmp_path, north="") as sites:
        job = await submitted(sites)
        north = sites["north"]
        assert f"fit.py out/{job.id[:8]}" in "".join((await north.job(job.id)).terms)
        record = north.store.records[job.id]
        continued = msgspec.structs.replace(ScriptRequest.read(record.job), continues=("a" * 32,))
        monkeypatch.setattr(ScriptRequest, "read", lambda _: continued)
        assert north.scripts["fit.py"].review(record, north.federation, [record]).arguments == ("out/aaaaaaaa",)


@pytest.mark.slow
async def test_a_job_whose_digest_covers_only_the_scripts_file_does_not_run(tmp_path, monkeypatch, started):  # noqa: F811
    write(tmp_path / "north", "steps.py")
    with monkeypatch.context() as patch:
        patch.setattr(ProjectReader, "digest", lambda self: digest_of_file(tmp_path / "north" / "fit.py"))
        async with listing(tmp_path, south="") as sites:
            job = await submitted(sites)
    async with listing(tmp_path, south="") as sites:
        await asyncio.sleep(5)
        job = await sites["anna"].job(job.id)
    assert job.state == "refused" and "submit again" in job.reason
    assert "north" not in started
