"""Each member of a simulated file is a process, and the simulation tells what only it can see."""

import gzip
import logging
import os
import pty
import runpy
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.errors import ConfigError, CourseError
from p2pfl.script.simulation import fork_server, memory_need
from p2pfl.sim.loop import Stalled
from p2pfl.system import capacity
from tests.compute.test_capacity import few_open_files
from tests.script.simulation.forks import forked_simulations  # noqa: F401
from tests.script.simulation.test_scripts import last, new_model, outage, train
from tests.sweeps import full

pytestmark = pytest.mark.slow
HEAD = "import os, sys, time, numpy as np, p2pfl\n"
COMMAND = [sys.executable, "-m", "p2pfl", "simulate", "train.py", "--nodes", "3"]


@pytest.fixture(autouse=True)
def working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("site-packages").mkdir()
    monkeypatch.syspath_prepend(tmp_path / "site-packages")


def simulate(text, nodes=3, **options):
    Path("train.py").write_text(HEAD + text)
    return p2pfl.simulate("train.py", nodes=nodes, **options)


OWN_STATE = """
import gzip, logging, multiprocessing, library
multiprocessing.set_start_method("fork")
library.value = 10.0 * int(sys.argv[1])
logging.basicConfig(filename=f"{sys.argv[1]}.log", format="%(message)s")
unclosed = open(f"{sys.argv[1]}.txt", "w"), gzip.open(f"{sys.argv[1]}.gz", "wt")

def load():
    return library.value

with p2pfl.Group() as group, multiprocessing.Pool(1) as workers:
    group.average({"mean": workers.apply(load)}, weight=1)
    logging.warning(os.environ["CUDA_VISIBLE_DEVICES"] + os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"])
    for file in unclosed:
        file.write("kept")
"""


@pytest.mark.smoke
@pytest.mark.parametrize("forks", [True, False])
def test_members_share_no_state_of_a_library(forks, monkeypatch):
    if not forks:
        monkeypatch.setattr(fork_server, "_is_fork_safe", lambda: False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4, 6")
    Path("site-packages/library.py").touch()
    assert last(simulate(OWN_STATE, arguments=["{rank}"]).history, "mean") == pytest.approx(10)
    assert [Path(f"{index}.log").read_text() for index in range(3)] == ["4false\n", "6false\n", "4false\n"]
    assert Path("1.txt").read_bytes() == gzip.decompress(Path("1.gz").read_bytes()) == b"kept"


def test_launch_deals_the_installed_gpus(monkeypatch, tmp_path, capsys):
    Path("nvidia-smi").write_text("#!/bin/sh\necho 'GPU 0: A'; echo '  MIG 1g'; echo 'GPU 1: B'")
    Path("nvidia-smi").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(capacity, "_installed_gpus", capacity._installed_gpus.__wrapped__)
    Path("train.py").write_text("import os; print(os.environ['CUDA_VISIBLE_DEVICES'])")
    assert main(["launch", "3", "train.py"]) == 0
    assert sorted(capsys.readouterr().out.splitlines()) == ["[0] 0", "[1] 1", "[2] 0"]


@pytest.mark.parametrize(
    ("between", "late"),
    [
        ("import os; os.environ['MODE'] = 'a'", ""),
        ("", "os.environ.get('P2PFL_RANK')"),
        ("", "sys.argv[1:]"),
        ("", "threading.Thread(target=threading.Event().wait, daemon=True).start()"),
        ("", "FILE = open(__file__)"),
        ("", "PIPE = os.pipe()"),
    ],
    ids=["own code", "variable", "argument", "thread", "file", "connection"],
)
def test_leading_imports_are_loaded_once_if_that_is_safe(between, late):
    for name, code in (("early", ""), ("late", late)):
        Path(f"site-packages/{name}.py").write_text(f"import os, sys, threading\nPID = os.getpid()\n{code}")
    Path("own").mkdir()
    Path("own/model.py").write_text(f"SIZE = 1\nfrom . import layers\n{between}\nimport late")
    Path("own/layers.py").write_text("def make(): pass\nimport early")
    check = "with p2pfl.Group(): assert (early.PID != os.getpid(), late.PID) == (sys.platform == 'linux', os.getpid())"
    assert simulate(f"import own.model, early, late\n{check}", arguments=["{rank}"]).sites[0].has_ended


DRAWING = """
def main():
    print("starts", *{"a", "b", "c", "d", "e"})
    w = np.zeros(300_000, np.float32)
    with p2pfl.Group() as group:
        for round in group.rounds(w, 2):
            w += np.random.rand(len(w)) + group.index
            round.average(weight=group.index + 1)
            print(w.sum(), group.average({"mean": w.mean()}, weight=1))

if __name__ == "__main__":
    main()
"""


def test_a_seed_repeats_the_lines_and_decides_the_order_of_the_starts(capsys):
    def lines(**options):
        print(simulate(DRAWING, settings={"world.profile": "wan", "network.loss_every_seconds": 20}, **options))
        return capsys.readouterr().out.splitlines()

    first = lines(seed=1, parallel=3)
    assert first == lines(seed=1, parallel=1)
    assert [line[:3] for line in first[:3]] != [line[:3] for line in lines(seed=3)[:3]]


@pytest.mark.parametrize(("mbps", "latency", "seconds"), [(0.5, 20, 3600), (100, 0, 5), full(0.1, 300, 1)])
@pytest.mark.usefixtures("forked_simulations")
def test_a_file_has_the_mean_the_time_and_the_bytes_of_a_function(mbps, latency, seconds):
    options = {"train_seconds": seconds, "settings": {"network.uplink_mbps": mbps, "network.latency_ms": latency}}
    file = simulate(DRAWING, **options)
    function = p2pfl.simulate(runpy.run_path("train.py")["main"], nodes=3, **options)
    assert last(file.history, "mean") == pytest.approx(2 * (0.5 + 8 / 6), abs=0.002)
    assert file.virtual_seconds - 2 * seconds == pytest.approx(function.virtual_seconds - 2 * seconds, rel=0.1, abs=0.3)
    sent = [sorted(site.sent_bytes for site in each.sites) for each in (file, function)]
    assert sent[0] == pytest.approx(sent[1], rel=0.03)


def test_torch_gets_the_seed_also_if_a_member_loads_it(capsys):
    simulate("with p2pfl.Group(masked=False):\n    import torch\n    print(torch.initial_seed())", nodes=1)
    p2pfl.simulate(lambda: runpy.run_path("train.py"), nodes=1)
    of_file, of_function = capsys.readouterr().out.splitlines()
    assert of_file == of_function


MEETING = """
import glob, threading
with p2pfl.Group() as group:
    for round in group.rounds(np.zeros(50_000), 1):
        open(mark := f"{group.index}.busy", "w").close()
        while len(glob.glob("*.busy*")) < 2:
            pass
        threading.Event().wait(0.3)
        assert len(glob.glob("*.busy")) <= 2
        os.rename(mark, f"{mark}.done")
        round.average()
"""


@pytest.mark.usefixtures("forked_simulations")
def test_so_many_members_compute_at_once_as_the_user_allows(request):
    socket.setdefaulttimeout(5)  # which makes new sockets non-blocking
    request.addfinalizer(lambda: socket.setdefaulttimeout(None))
    assert all(
        site.has_ended
        for site in simulate(MEETING, nodes=4, parallel=2, train_seconds=60, settings={"world.profile": "wan"}).sites
    )


COUNTING = """
seen = []
try:
    with p2pfl.Group(patience=3600) as group:
        for round in group.rounds(np.zeros(2), 3, local=[seen]):
            seen.append(round.number)
            round.average()
finally:
    with open(f"{group.index}.txt", "a") as file:
        print(seen, file=file)
"""


@pytest.mark.usefixtures("forked_simulations")
def test_an_outage_is_a_real_kill(tmp_path, caplog):
    caplog.set_level(logging.WARNING, "p2pfl.events")
    outcome = simulate(COUNTING, nodes=4, train_seconds=100, settings=outage(tmp_path, "1,150,0", "1,300,1"))
    assert Path("1.txt").read_text() == "[0, 1, 2]\n"
    assert [(site.restarts, site.counted) for site in outcome.sites] == [(0, 3), (1, 3), (0, 3), (0, 3)]
    assert outcome.sites[1].training_seconds == pytest.approx(350, abs=3) and 500 < outcome.virtual_seconds < 520
    assert caplog.text.count("site-1 is back") == 1
    assert "site-1 is gone: the connection ended" in caplog.text


@pytest.mark.usefixtures("forked_simulations")
def test_a_stall_says_who_waits(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfl.script.simulation.world._PATIENCE_SECONDS", 10)
    with pytest.raises(Stalled, match="site-0 waits for"):
        simulate(COUNTING, train_seconds=10, settings=outage(tmp_path, "1,15,0", "2,15,0"))


@pytest.mark.parametrize(
    ("failure", "kind", "said"),
    [("raise type('Own', (KeyError,), {})(7)", KeyError, "Own: 7"), ("os.kill(os.getpid(), 9)", CourseError, "memory")],
)
def test_a_failure_ends_members_that_compute(failure, kind, said):
    before = psutil.Process().children(recursive=True)
    with pytest.raises(kind, match=said) as raised:
        simulate(f"while os.environ['P2PFL_RANK'] != '1': pass\n{failure}", parallel=3)
    assert "site-1" in raised.value.__notes__[0] and set(psutil.Process().children(recursive=True)) <= set(before)


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGKILL, -9)])
def test_no_process_is_left(number, code, ctrl_c):
    os.mkfifo("alive")
    Path("train.py").write_text(
        f"{HEAD}import signal\nheld = open('alive', 'w')\nos.fork()\nprint('on')\nsignal.pause()"
    )
    with subprocess.Popen(COMMAND, stdout=subprocess.PIPE, process_group=0) as command, Path("alive").open() as alive:
        assert b"on" in command.stdout.readline()
        os.killpg(command.pid, number)
        assert command.wait() == code and alive.read() == ""  # it ends when all members and workers have closed it


@pytest.mark.usefixtures("forked_simulations")
def test_a_terminal_shows_the_progress_on_one_line():
    Path("train.py").write_text(HEAD + COUNTING.replace("seen.append(round.number)", "os.system('sleep 0.3; echo hi')"))
    near, far = pty.openpty()
    shown = b""
    with subprocess.Popen(COMMAND, stdout=far, stderr=far, env=os.environ | {"TERM": "xterm", "COLUMNS": "120"}):
        os.close(far)
        with os.fdopen(near, "rb", 0) as terminal, suppress(OSError):  # Linux tells the end by an error
            while chunk := terminal.read(4096):
                shown += chunk
    assert (
        b"round 2 of 3" in shown
        and b"to go" in shown
        and b"simulated)\r\x1b[2K" in shown
        and shown.count(b"\x1b[2K[1] hi\r\n") == 3
    )


@pytest.mark.parametrize("code", ["data = np.ones(2**24)", "model = np.zeros(2**23)"])
def test_members_that_seem_not_to_fit_get_one_warning_and_run(code, monkeypatch, caplog):
    monkeypatch.setattr(memory_need, "ram_bytes", lambda: 3 * 2**27)
    loop = "with p2pfl.Group() as group:\n    for round in group.rounds(model, 1): round.average()"
    simulate(f"model = np.zeros(1)\n{code}\n{loop}")
    assert len([line for line in caplog.messages if "nodes is 3" in line and "memory" in line]) == 1


def test_a_low_soft_limit_of_open_files_is_raised():
    script = "with p2pfl.Group() as group: time.sleep(60)"
    with few_open_files(spare=12):
        simulate(script, nodes=5)


def test_one_large_site_does_not_stand_for_all(caplog):
    need = memory_need.MemoryNeed(4)
    for share in (2, 100, 3):
        need.note(capacity.ram_bytes() // share, 0)
    assert not caplog.messages
    with pytest.raises(ConfigError, match="nodes"):
        memory_need.MemoryNeed(10**9)


FILES = """
import torch
with p2pfl.Group() as group:
    np.save(own := f"own-{group.index}.npy", 1)
    np.load(own)
    if group.index == 1:
        if os.path.exists("last.npy"):
            np.load("last.npy")
        np.save("new.npy", 1)
        os.replace("new.npy", "last.npy")
        torch.save(1, "best.pt")
    group.average({"loss": 1.0}, weight=1)
    if group.index == 2:
        torch.load("best.pt")
"""


@pytest.mark.usefixtures("forked_simulations")
def test_shared_files_are_named_in_the_summary_and_the_report(capsys):
    outcome = simulate(FILES, baselines=True, folder="run")
    assert main(["report", "run"]) == main(["report", "run", "--html", "report.html"]) == 0
    for text in (repr(outcome), capsys.readouterr().out, Path("report.html").read_text()):
        assert "site-2 reads best.pt, which site-1 writes" in text and "own-" not in text
        assert "site-1 reads last.npy, which site-1 alone writes" in text and "--train-seconds" in text


@pytest.mark.smoke
@pytest.mark.parametrize("has_rounds", [True, False])
def test_equal_updates_are_named(has_rounds):
    def function():
        w = np.zeros(2)
        with p2pfl.Group() as group:
            for round in group.rounds(w, 1) if has_rounds else range(2):
                w += (1, 0, 1, 0, 2, 2)[group.index]
                round.average() if has_rounds else group.average(w, weight=1)

    assert "note: site-0 and site-2 have sent equal updates" in repr(p2pfl.simulate(function, nodes=6))


@pytest.mark.parametrize(
    ("steps", "note"), [(lambda size: 3, "3 optimizer steps, and the sites 9"), (lambda size: 3 // size, "")]
)
def test_pooled_with_fewer_steps_gets_a_note(steps, note):
    def function():
        with p2pfl.Group() as group:
            for round in group.rounds(model := new_model(), 1):
                train(model, slice(5 * steps(group.size)))
                round.average(weight=3 / group.size)
                group.sum(1)

    summary = repr(p2pfl.simulate(function, nodes=3, baselines=True))
    assert note in summary and ("note: pooled" in summary) == bool(note)
