"""Each file of examples/deploy runs a script by its own command. Only its paths and addresses are replaced."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest

import p2pfl
from p2pfl.terminal import early_stop
from tests.end_to_end.process import free_port
from tests.examples.test_deploy import DEPLOY, ROOT, compose_command, container, listed, read, read_unit

pytestmark = pytest.mark.slow

SCRIPT = """
import http.client, logging, os
import numpy as np
import p2pfl

def page(path):
    connection = http.client.HTTPConnection(os.environ["PAGES"])
    connection.request("GET", path)
    return connection.getresponse()

if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    with p2pfl.Group() as group:
        for round in group.rounds(np.zeros(2000, np.float32), 2):
            logging.info("training")
            round.state += group.index
            round.average(weight=100)
            print(round.state[0].round(3), page("/healthz").status, b"p2pfl_round " in page("/metrics").read())
"""


def write_program(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


class Deployment:
    def __init__(self, home, running):
        self.home = home
        self.running = running
        self.addresses = {name: f"127.0.0.1:{free_port()}" for name in ("north", "south", "east", "hub")}
        self.pages = {name: f"127.0.0.1:{free_port()}" for name in self.addresses}
        key = p2pfl.NetworkKey.generate()
        for name in self.addresses:
            (home / name).mkdir()
            (home / name / "train.py").write_text(SCRIPT)
            key.save(home / name / "network.key")
            for file in "star.toml", "course.toml":
                shutil.copy(DEPLOY / "star.toml", home / name / file)
        write_program(home / "bin" / "p2pfl", f'exec {shlex.quote(sys.executable)} -m p2pfl "$@"')
        write_program(home / "bin" / "srun", 'exec "$@"')
        write_program(home / "bin" / "scontrol", 'echo scontrol "$@"')

    def localized(self, word, name):
        changes = dict.fromkeys(("/opt/p2pfl/bin/", "/srv/p2pfl/", "/etc/p2pfl/", "/keys/"), "")
        for host, address in self.addresses.items():
            changes |= dict.fromkeys((f"p2pfl-{host}:7700", f"{host}.example:7700", f"{host}:7700"), address)
        changes |= {"0.0.0.0:7700": self.addresses[name], "0.0.0.0:9400": ":9400", ":9400": self.pages[name]}
        for old, new in (changes | {"north": name}).items():
            word = word.replace(old, new)
        return word

    def start(self, name, command):
        variables = {"PYTHONPATH": str(ROOT), "PAGES": self.pages[name], "SLURM_JOB_ID": "7"}
        variables["PATH"] = f"{self.home / 'bin'}:{os.environ['PATH']}"
        process = subprocess.Popen(
            [self.localized(word, name) for word in command],
            cwd=self.home / name,
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            process_group=0,
        )
        self.running.enter_context(process)
        self.running.callback(kill_group, process)
        return process


def kill_group(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture
def deployment(tmp_path):
    with ExitStack() as running:
        yield Deployment(tmp_path, running)


def commands_of(topology):
    if topology == "peers":
        peers = ["--peers", "north:7700", "south:7700", "east:7700"]
        return {
            "north": shlex.split(read_unit("p2pfl-node.service")["Service"]["ExecStart"]),
            "south": compose_command("south"),
            "east": [*listed("ENTRYPOINT"), "--listen=0.0.0.0:7700", "--network-key=network.key", *peers, "train.py"],
        }
    hub, client = ([*container(role)["command"], *container(role)["args"]] for role in ("hub", "client"))
    return {"hub": hub, "north": ["sh", "-c", read("slurm.sh")], "south": client, "east": client}


def end_of(process):
    """The exit code, what the script has printed, and the log. Each line of the log must be JSON."""
    printed, log = process.communicate(timeout=240)
    return process.returncode, printed.splitlines(), [json.loads(line) for line in log.splitlines()]


@pytest.mark.sockets(patient=True)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("topology", ["peers", "star"])
def test_the_files_run_a_script_once(deployment, topology):
    commands = commands_of(topology)
    for name, process in {name: deployment.start(name, command) for name, command in commands.items()}.items():
        code, printed, log = end_of(process)
        assert code == 0, log
        if name != "hub":
            assert printed == ["1.0 200 True", "2.0 200 True"]  # the mean of the indexes is 1
            assert [row["round"] for row in log if row["message"] == "training" and row["node"]] == [1, 2]
            assert any(f"http://{deployment.pages[name]}/live" in row["message"] for row in log)
            assert any(row.get("event") == "PeerJoined" for row in log)

    code, printed, log = end_of(deployment.start("south", commands["south"]))  # alone, as after a reboot
    assert (code, printed) == (2, []), log
    [error] = [row["message"] for row in log if row["level"] == "error"]
    assert "changed_run" in error


def test_a_scripts_own_error_is_one_row_of_the_log(deployment):
    (deployment.home / "north" / "train.py").write_text("import p2pfl\n1 / 0\n")
    code, _, [row] = end_of(deployment.start("north", [*listed("ENTRYPOINT"), "train.py"]))
    assert code == 1
    assert "1 / 0" in row["exception"]


@pytest.mark.parametrize(("code", "starts"), [(0, 1), (2, 1), (1, 20)])
def test_compose_starts_a_node_again_only_after_a_failure(deployment, code, starts):
    write_program(deployment.home / "bin" / "p2pfl", f"echo start; exit {code}")
    write_program(deployment.home / "bin" / "sleep", "")
    assert end_of(deployment.start("north", compose_command("north"))) == (code, ["start"] * starts, [])


@pytest.mark.parametrize(
    ("node", "code"), [("exit 0", 0), ("exit 1", 1), ("exit 2", 2), ("exit 75", 75), ("kill -USR1 $PPID", 75)]
)
def test_slurm_requeues_a_job_that_runs_out_of_time_or_gives_up_waiting(deployment, node, code):
    write_program(deployment.home / "bin" / "p2pfl", node)
    requeued = ["scontrol requeue 7"] if code == 75 else []
    assert end_of(deployment.start("north", ["sh", "-c", read("slurm.sh")])) == (code, requeued, [])


@pytest.mark.parametrize(("process", "codes"), [(1, [143]), (2, [])])
def test_sigterm_ends_a_script_in_process_1(monkeypatch, process, codes):
    exits = []
    monkeypatch.setattr(early_stop, "os", type("os", (), {"getpid": lambda: process, "_exit": exits.append}))
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    try:
        early_stop.exit_on_dropped_sigterm()
        if callable(signal.getsignal(signal.SIGTERM)):
            signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert exits == codes
