"""A late site catches up over real links: through a relay, with a large state, and as a process that reboots."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest

from p2pfl import Group, NetworkKey
from p2pfl.cli.relay import RelayNode, RelayOptions
from p2pfl.node.access import contacts
from p2pfl.node.credentials.invitation import RELAY_KEY, relay_key
from tests.peer_protocol.members import all_of, until
from tests.peer_protocol.test_own_node import addresses, key  # noqa: F401 - a fixture
from tests.preloaded import all_forked

pytestmark = [pytest.mark.slow, pytest.mark.sockets]


async def test_a_site_without_a_port_gets_a_run_through_a_relay(key, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr(contacts, "_PAUSE_SECONDS", 0.2)
    address, relay = addresses(2)

    def group(name, run):
        own = {"peers": address, "listen": address} if name == "founder" else {}
        return Group(network_key=key, relays=relay, folder=tmp_path / name, run=run, masked=False, **own)

    async def add(name, run):
        async with group(name, run) as member:
            await until(lambda: len(member.members) == 3)
            return await member.sum(1)

    async with RelayNode(RelayOptions(RELAY_KEY + relay_key(NetworkKey.load(key)).secret.hex(), (relay,))):
        assert await all_of(*(add(name, "a") for name in ("founder", "other", "late"))) == [3] * 3
        shutil.rmtree(tmp_path / "late" / "runs")

        async def catch_up():
            async with group("late", "a") as member:
                links = [peer.connection().link for peer in member.node.runs.archive.peers]
                assert links
                assert all(link.relay for link in links)
                total = await member.sum(100)
            return total, await add("late", "b")

        assert await all_of(add("founder", "b"), add("other", "b"), catch_up()) == [3, 3, (3, 3)]


async def test_a_state_beyond_the_size_of_a_small_message_is_handed_over(tmp_path):
    peers = addresses(2)
    model = np.arange(17 << 20, dtype=np.float32)

    def group(number, run, **options):
        folder = tmp_path / str(number)
        return Group(peers=peers, listen=peers[number], folder=folder, run=run, masked=False, **options)

    async def start(number, weights):
        async with group(number, "a") as member:
            return await member.start_from(weights)

    await all_of(start(0, model), start(1, model))
    shutil.rmtree(tmp_path / "1" / "runs")
    async with group(0, "b", wait=False):
        [weights] = await all_of(start(1, np.zeros_like(model)))
    assert np.array_equal(weights, model)


SCRIPT = """
import json, os, sys
import numpy as np
import p2pfl

number, *peers = sys.argv[1:]
dies_in = os.environ["DIES_IN"]  # as an argument, it would make the restart another run
for fold in range(5):
    options = {"folder": number, "run": f"fold-{fold}", "may_be_left_out": True}
    with p2pfl.Group(peers=peers, listen=peers[int(number)], **options) as group:
        model, counted = {"w": np.zeros(4)}, []
        for round in group.rounds(model, 3):
            if (str(fold), round.number) == (dies_in, 2):
                os._exit(9)
            model["w"] += (fold + group.index + np.arange(4) - model["w"]) / 2
            round.average(weight=1 + group.index)
            counted.append(len(group.contributors))
        print(json.dumps([group.index, group.size, model["w"].tolist(), counted]), flush=True)
"""


def by_hand(fold, counted):
    """The model of that script, if the first so many sites are in each mean."""
    model = np.zeros(4)
    for count in counted:
        trained = [model + (fold + index + np.arange(4) - model) / 2 for index in range(count)]
        model = np.average(trained, axis=0, weights=range(1, count + 1))
    return model


@all_forked
def test_five_folds_outlast_a_reboot_at_the_end_of_the_second_and_one_script_hands_all_of_them_over(tmp_path):
    (tmp_path / "folds.py").write_text(SCRIPT)
    peers = addresses(4)

    def folds_of(process):
        printed = process.communicate(timeout=300)[0]
        assert process.returncode == 0
        return [json.loads(line) for line in printed.splitlines()]

    with ExitStack() as running:

        def start(number, dies_in="never"):
            command = [sys.executable, "folds.py", str(number), *peers]
            options = {"cwd": tmp_path, "env": os.environ | {"DIES_IN": dies_in}, "bufsize": 0}
            process = running.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, **options))
            running.callback(process.kill)
            return process

        others = [start(number) for number in range(3)]
        assert start(3, dies_in="1").wait(timeout=120) == 9
        first_folds = [json.loads(others[0].stdout.readline()) for _ in range(2)]
        late = folds_of(start(3))
        folds = first_folds + folds_of(others[0])
        assert [counted for *_, counted in folds] == [[4, 4, 4], [4, 4, 3], *[[4, 4, 4]] * 3]
        for fold, (_, _, model, counted) in enumerate(folds):
            np.testing.assert_allclose(model, by_hand(fold, counted), atol=1e-6)
        expected = [[3, 4, model] for _, _, model, _ in folds]
        assert [each[:3] for each in late] == expected
        assert [len(folds_of(process)) for process in others[1:]] == [5, 5]

        shutil.rmtree(tmp_path / "3" / "runs")
        waiting = start(3)
        holder = start(1)
        assert holder.communicate(timeout=300)[0] == b"" and holder.returncode == 1  # its own start is a second one
        assert [each[:3] for each in folds_of(waiting)] == expected
