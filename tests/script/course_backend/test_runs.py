"""Several runs of a script at one server: it follows the names that the sites give."""

import json
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from shutil import rmtree

import pytest

import p2pfl
from p2pfl import Identity
from p2pfl.cli.main import main
from p2pfl.course.status.stored_runs import runs_in
from tests.end_to_end.process import free_port
from tests.preloaded import all_forked

pytestmark = [pytest.mark.slow, all_forked, pytest.mark.sockets(patient=True)]
SCRIPT = """
import json, pathlib, sys, time
import numpy as np
import p2pfl

site, *folds = sys.argv[1:]
found = {}
for fold in folds:
    with p2pfl.Group(run=fold) as group:
        w = np.zeros(1, np.float32)
        for round in group.rounds(w, 3):
            while any(pathlib.Path(f"hold-{fold}-{round.number}{whom}").exists() for whom in ("", f"-{site}")):
                pathlib.Path(f"held-{site}").touch()
                time.sleep(0.05)
            w += len(fold) * (1 + 2 * int(site))
            round.average()
            group.average({"w": w.item()}, weight=1)
        found[fold] = w.item()
        while pathlib.Path(f"hold-{fold}-end-{site}").exists():
            time.sleep(0.05)
pathlib.Path(f"result-{site}.json").write_text(json.dumps(found))
"""


class Star:
    """A server and two sites as processes. A fold's model is six times the length of its name."""

    def __init__(self, held):
        self._held = held
        self.address = f"127.0.0.1:{free_port()}"
        Path("train.py").write_text(SCRIPT)
        Path("job.toml").write_text('model.name = "script"\ntopology = {family = "star", n = 3}\n')

    def _start(self, name, *words):
        command = [sys.executable, "-m", "p2pfl", "node", *words, "--course", "job.toml", "--unmasked"]
        with Path(f"{name}.log").open("a") as log:
            process = self._held.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        self._held.callback(process.kill)
        return process

    def server(self, *options):
        return self._start("server", "--listen", self.address, *options)

    def edge(self, number, *options):
        own = ["--listen", "127.0.0.1:0", "--run", f"edge-{number}", "--identity", f"edge-{number}.key"]
        return self._start(f"edge-{number}", *own, "--peers", self.address, *options)

    def site(self, site, *words):
        Path(f"result-{site}.json").unlink(missing_ok=True)
        Path(f"held-{site}").unlink(missing_ok=True)
        return self._start(
            f"site-{site}", "train.py", str(site), *words, "--folder", f"state-{site}", "--peers", self.address
        )

    def sites(self, *words):
        return [self.site(site, *words) for site in range(2)]

    def held_sites(self, fold, *words):
        """Sites that stay in the second round of a fold, until `release`."""
        Path(f"hold-{fold}-1").touch()
        sites = self.sites(*words)
        until(lambda: Path("held-0").exists() and Path("held-1").exists())
        return sites


@pytest.fixture
def star(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    with ExitStack() as held:
        yield Star(held)


def logs(pattern="*"):
    return "\n".join(f"{file}:\n{file.read_text()}" for file in sorted(Path().glob(f"{pattern}.log")))


def until(condition):
    deadline = time.monotonic() + 240  # each site loads torch, which takes long on a busy host
    while not condition():
        assert time.monotonic() < deadline, logs()
        time.sleep(0.05)


def release():
    for file in Path().glob("hold-*"):
        file.unlink()


def kill(*processes):
    for process in processes:
        process.kill()
        process.wait()


def codes(*processes):
    until(lambda: all(each.poll() is not None for each in processes))
    return [each.returncode for each in processes]


def check(sites, *folds, each=6):
    assert not any(codes(*sites)), logs()
    for site in range(len(sites)):
        assert json.loads(Path(f"result-{site}.json").read_text()) == {fold: each * len(fold) for fold in folds}


def stored(folder="runs/job"):
    return {file.parent.name: json.loads(file.read_text()) for file in Path(folder).glob("courses/*/script.json")}


def test_a_server_that_stays_follows_folds_and_experiments_and_resumes_after_a_kill(star, capsys):
    assert main(["id"]) == 0
    own_id = capsys.readouterr().out.strip()
    server = star.server("--stay", "--fresh")
    check(star.sites("a", "../B"), "a", "../B")
    until(lambda: logs("server").count("next: ") == 2)
    assert "WARNING" not in logs() and "may lack" not in logs(), logs()
    assert logs("server").count("listening on") == logs("server").count("peer id") == 1
    assert "seat " not in logs("server")

    sites = star.held_sites("bb", "a", "bb", "--run", "second")
    assert main(["runs", "remove", "job", "--unfinished", "--yes"]) == 2
    kill(server, sites[0])  # this site passes its finished fold again
    release()
    star.server("--stay", "--fresh")
    check([star.site(0, "a", "bb", "--run", "second"), sites[1]], "a", "bb")
    until(lambda: stored()["second.bb"]["has_left"])

    runs = stored()
    assert {facts["name"] for facts in runs.values()} == {"a", "../B", "second.a", "second.bb"}
    assert {facts["hub"] for facts in runs.values()} == {own_id} and [each.name for each in Path("runs").iterdir()] == [
        "job"
    ]
    assert set(runs_in(Path("runs/job"))) == set(runs)
    assert next(iter(p2pfl.load_run("runs/job/courses/second.bb").values())).item() == 12
    assert main(["export", "runs/job/courses/a"]) == main(["status", "runs/job"]) == 0
    capsys.readouterr()
    for command, code in (
        (["report", "runs/job"], 0),
        (["runs", "--runs", "runs/job"], 0),
        (["export", "runs/job"], 2),
    ):
        assert main(command) == code
        printed = "".join(capsys.readouterr())
        assert all(name in printed for name in runs), printed
    assert main(["runs", "--runs", "runs/job", "remove", "courses/a", "--yes"]) == 0 and "a" not in stored()


def test_a_restarted_server_waits_for_a_restarted_site_that_is_linked_but_not_yet_in_its_loop(star):
    server = star.server("--stay")
    sites = star.held_sites("bb", "a", "bb")
    kill(server, sites[0])
    release()
    star.server("--stay")
    until(lambda: "resuming" in logs("server"))
    Path("hold-a-end-0").touch()
    sites[0] = star.site(0, "a", "bb")
    until(lambda: "has finished" in logs("site-0"))
    time.sleep(2)  # in which the server could end the round with the other site's update
    release()
    check(sites, "a", "bb")


def test_an_abandoned_run_gives_way_to_another_and_resumes_later(star, capsys):
    star.server("--stay")
    sites = star.held_sites("a", "a")
    assert codes(star.site(2, "typo")) == [2] and "same --run" in logs("site-2")
    kill(*sites)
    sites = star.held_sites("bb", "bb")
    kill(*sites)
    release()
    check(star.sites("a"), "a")
    until(lambda: stored()["a"]["has_left"])
    assert main(["runs", "--json"]) == 0 and json.loads(capsys.readouterr().out)["state"] != "finished"
    assert not stored()["bb"]["has_left"]


def test_the_advice_for_a_lost_folder_works(star):
    server = star.server()
    sites = star.held_sites("a", "a")
    kill(sites[1])
    former_id = Identity.load("state-1/identity.key").peer_id
    rmtree("state-1")
    kill(server)
    server = star.server("--gone", former_id, "north")
    sites[1] = star.site(1, "a")
    until(Path("held-1").exists)
    release()
    check(sites, "a")
    assert codes(server) == [0]
    assert logs("server").count("frees no seat") == logs("server").count("--gone north frees no seat") == 1

    rmtree("state-1")
    server = star.server()
    assert codes(star.site(1, "a")) == [2] and "has finished" in logs("site-1") and "another --run" in logs("site-1")
    check(star.sites("a", "--run", "again"), "a")
    assert codes(server) == [0] and set(stored()) == {"a", "again.a"}


def test_fresh_sets_an_unfinished_run_aside_only_if_no_site_is_in_it(star):
    server = star.server()
    kill(*star.held_sites("a", "a"), server)
    release()
    first = stored()["a"]["run"]
    Path("state-0").rename("kept-0")
    rmtree("state-1")
    server = star.server("--fresh")
    early = star.site(1, "a")
    until(lambda: "--fresh keeps a run" in logs("server"))
    assert stored()["a"]["run"] == first
    check([star.site(0, "a"), early], "a")
    assert codes(server) == [0] and stored("runs/job-earlier")["a"]["run"] == first

    rmtree("state-0")
    Path("kept-0").rename("state-0")
    star.server()
    assert codes(star.site(0, "a")) == [2] and "set it aside" in logs("site-0")


def test_a_site_that_has_missed_the_end_of_a_fold_gets_it_in_the_next(star):
    Path("job.toml").write_text(Path("job.toml").read_text() + "course.rejoin_seconds = 1\n")
    star.server("--stay")
    Path("hold-a-2-1").touch()
    sites = star.sites("a", "bb")
    until(Path("held-1").exists)
    kill(sites[1])
    release()
    until(lambda: "bb" in stored("state-0"))
    assert codes(sites[0], star.site(1, "a", "bb")) == [0, 0], logs()
    first, second = (json.loads(Path(f"result-{site}.json").read_text()) for site in range(2))
    assert first == second == {"a": 5, "bb": 12}


def test_a_site_that_waits_in_its_next_fold_has_finished_the_last(star):
    Path("job.toml").write_text(Path("job.toml").read_text() + "course.rejoin_seconds = 1\n")
    star.server("--stay")
    Path("hold-a-end-1").touch()
    sites = star.sites("a", "bb")
    until(lambda: "the server to end the run 'a'" in logs("site-0"))
    release()
    check(sites, "a", "bb")
    assert stored()["a"]["has_left"] and not stored()["a"]["owed"]


def test_edge_servers_follow(star):
    Path("job.toml").write_text('model.name = "script"\ntopology = {family = "hierarchy", n = 7}\n')
    star.server("--stay")
    for number in range(2):
        star.edge(number, "--stay")
    check([star.site(site, "a", "bb") for site in range(4)], "a", "bb", each=12)
    assert set(stored("runs/edge-0")) == set(stored("runs/edge-1")) == {"a", "bb"}
    assert "WARNING" not in logs(), logs()


def test_a_server_resumes_and_names_the_run_of_an_earlier_release(star):
    server = star.server()
    sites = star.held_sites("a", "a")
    kill(server)
    Path("runs/job/courses/a").rename("runs/job/courses/_")
    release()
    assert main(["export", "runs/job"]) == 0
    server = star.server()
    check(sites, "a")
    assert codes(server) == [0] and set(stored()) == {"a"} and main(["export", "runs/job"]) == 0
