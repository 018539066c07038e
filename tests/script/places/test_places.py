"""A command or the environment says where a script's `Group` runs, and the script reads its index."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.errors import ConfigError
from p2pfl.script.places.placing import placed
from p2pfl.script.places.variables import HostSettings
from tests.end_to_end.process import free_port
from tests.manual.ways_in import free_addresses
from tests.peer_protocol.members import Hosts, all_of, as_after_a_kill, consenting
from tests.preloaded import all_forked

pytestmark = pytest.mark.slow


async def place(group, number):
    await group.sum(1)
    return group.index, group.size


@consenting
async def test_the_index_is_the_place_in_the_list_also_when_hosts_are_gone(tmp_path):
    hosts = Hosts(5, tmp_path)
    hosts.addresses.reverse()
    assert await hosts.run(place) == [(4 - number, 5) for number in range(5)]
    hosts.tasks.clear()
    for number in range(3):
        hosts.start(number, place, gone=["host3", "host4"])
    assert await hosts.outcomes() == [(4, 5), (3, 5), (2, 5)]


@pytest.mark.sockets
async def test_members_of_one_host_keep_their_index_after_the_shortest_stay(tmp_path, monkeypatch):
    """Each takes the first free port of the list, so only its folder tells which one it had."""
    monkeypatch.setattr("p2pfl.host.known_addresses._PAUSE_SECONDS", 60)
    peers = [f"127.0.0.1:{free_port()}" for _ in range(3)]

    async def index(number, delay):
        await asyncio.sleep(delay)
        async with p2pfl.Group(peers=peers, folder=tmp_path / str(number)) as group:
            await group.sum(1)
            return group.index

    first = await all_of(*(index(number, 0.1 * number) for number in range(3)))
    assert sorted(first) == [0, 1, 2]
    for _ in range(2):
        as_after_a_kill()
        assert await all_of(*(index(number, 0.1 * (2 - first[number])) for number in range(3))) == first


def options_with(monkeypatch, variables, **arguments):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return placed(p2pfl.Group(**arguments)._options)


def test_without_variables_nothing_changes():
    options = p2pfl.Group(peers=["a:1"])._options
    assert placed(options) == options


@pytest.mark.smoke
def test_each_variable_reaches_the_group_and_a_folder_is_the_default(monkeypatch):
    file = Path("/etc/site/file")
    files = dict.fromkeys(("network_key", "tls_cert", "tls_key", "tls_ca", "policy", "live_token"), file)
    lists = {"peers": ("a:1", "b:1"), "listen": (":1",), "advertise": ("a:1",), "gone": ("b:1",)}
    others = {"dial_only": True, "run": "a run", "metrics_open": True, "metrics_listen": ":2"}
    settings = HostSettings(**files, **lists, **others, relay=("r:1",), allow_file=file)
    expected = p2pfl.Group(**files, **lists, **others, relays="r:1", allow=file, folder="state")._options
    assert options_with(monkeypatch, settings.environment) == expected


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("variable", "value", "argument", "same", "other"),
    [
        ("P2PFL_PEERS", "a:1, b:1", "peers", ["a:1", "b:1"], ["b:1", "a:1"]),
        ("P2PFL_FOLDER", str(Path("state").absolute()), "folder", "./state", "other"),
        ("P2PFL_POLICY", "policy.toml", "policy", Path("policy.toml"), p2pfl.Policy()),
        ("P2PFL_NETWORK_KEY", "a.key", "network_key", "a.key", "p2pfl1" + "secret" * 20),
        ("P2PFL_METRICS_LISTEN", ":1", "metrics_listen", ":1", ":2"),
    ],
)
def test_a_setting_that_script_and_command_give_differently_is_an_error(
    variable, value, argument, same, other, monkeypatch
):
    options_with(monkeypatch, {variable: value}, **{argument: same})
    with pytest.raises(ConfigError, match=f"{argument}=.*{variable}") as raised:
        options_with(monkeypatch, {}, **{argument: other})
    assert "secret" not in str(raised.value)


def test_a_hosts_name_for_the_run_precedes_that_of_the_script(monkeypatch):
    names = [options_with(monkeypatch, {"P2PFL_RUN": "second"}, run=own).run for own in ("", "second", "fold-1")]
    assert names == ["second", "second", "second.fold-1"]
    with pytest.raises(ConfigError, match="--run"):
        options_with(monkeypatch, {}, run="x" * 100)


@pytest.mark.parametrize(
    ("variable", "value", "said"),
    [
        ("P2PFL_DIAL_ONLY", "maybe", "P2PFL_DIAL_ONLY"),
        ("P2PFL_TRACK", "paper", "P2PFL_TRACK"),
        ("P2PFL_PEERS", " ".join(f"a:{port}" for port in range(1, 130)), "course"),
    ],
    ids=["switch", "tracker", "size"],
)
def test_mistakes_in_variables(variable, value, said, monkeypatch):
    with pytest.raises(ConfigError, match=said):
        options_with(monkeypatch, {variable: value})


@pytest.mark.smoke
def test_mistakes_on_the_command_line(capsys):
    assert main(["node", "none.py", "--peers", "a:1"]) == main(["node", __file__, "--min-cohort", "3"]) == 2
    assert "-- --min-cohort" in capsys.readouterr().err


SCRIPT = """
import sys, time
import numpy as np, p2pfl

w = np.zeros(2)
with p2pfl.Group({}) as group:
    for round in group.rounds(w, int(sys.argv[2])):
        w += 2 * group.index - 1
        round.average()
        group.average({{"loss": 1.0}}, weight=1)
        if round.number == 9:
            print("asleep")
            time.sleep(600)
    print(f"{{group.index}} of {{group.size}} has {{w[0]:.2f}}")
"""


@pytest.mark.sockets
@all_forked
def test_hosts_run_a_script_by_options_or_variables_keep_their_index_and_feed_a_tracker(tmp_path):
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    (tmp_path / "train.py").write_text(SCRIPT.format('run="first"'))
    hosts = free_addresses(3)

    def start(number, rounds, *options):
        node = ["-m", "p2pfl.node", "train.py", "--peers", *hosts, "--folder", f"s{number}", *options, "--"]
        command = [sys.executable, *(node if number else ["train.py"]), "--rounds", str(rounds)]
        variables = {} if number else {"P2PFL_PEERS": ",".join(hosts)}
        return subprocess.Popen(command, cwd=tmp_path, env=os.environ | variables, stdout=subprocess.PIPE, text=True)

    def lines(processes):
        return [process.communicate(timeout=120)[0].split() for process in processes]

    first = lines([start(number, 1) for number in range(3)])
    assert sorted(first) == [f"{index} of 3 has 1.00".split() for index in range(3)]
    again = lines([start(2, 2, "--track", "tensorboard"), start(1, 2), start(0, 2)])
    assert again == [[*words[:-1], "2.00"] for words in reversed(first)]
    [events] = (tmp_path / "s2").rglob("*tfevents*")
    assert [each.step for each in accumulator.EventAccumulator(str(events)).Reload().Scalars("pooled/loss")] == [1, 2]
    assert (tmp_path / "state" / "group.lock").exists()


@pytest.mark.sockets
@all_forked
def test_launch_replaces_real_hosts_resumes_and_ends_with_one_ctrl_c(tmp_path):
    real = 'peers=["north.invalid:1", "south.invalid:1"], network_key="none.key", folder="real"'
    (tmp_path / "train.py").write_text(SCRIPT.format(real))

    def launch(rounds, *options):
        command = [sys.executable, "-m", "p2pfl", "launch", *options, "3", "train.py", "--", "--rounds", str(rounds)]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(command, cwd=tmp_path, text=True, start_new_session=True, **pipes)

    said = launch(2).communicate(timeout=120)[0].splitlines()
    assert "--watch" in said[0]
    assert sorted(said[1:4]) == [f"[{index}] {index} of 3 has 2.00" for index in range(3)]
    with launch(10, "--run", "train-launch-3") as process:
        notes = process.stdout.readline() + process.stdout.readline()
        assert "--fresh" in notes and "--watch" in notes
        assert all("asleep" in process.stdout.readline() for _ in range(3))
        os.killpg(process.pid, signal.SIGINT)
        assert process.communicate(timeout=120)[0].splitlines() == ["interrupted; the same command continues the run"]
    assert process.returncode == 130
    assert "[0] 0 of 3 has 1.00" in launch(1, "--fresh").communicate(timeout=120)[0]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["runs", "train.py"]
