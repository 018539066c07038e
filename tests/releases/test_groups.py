"""The folders that groups of earlier releases have left open today, and their program goes on in them."""

import json
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest

from p2pfl import Identity, InvalidTree
from tests.end_to_end.process import free_port
from tests.peer_protocol.members import Hosts
from tests.preloaded import all_forked
from tests.releases.kit import EIGHTH, ELEVENTH, FIFTH, NINTH, SEVENTH, TENTH, TWELFTH, unpacked


def hosts_of(name, home, release=FIFTH):
    hosts = Hosts(3, unpacked("groups", home, release) / name)
    hosts.identities = {number: Identity.load_or_create(hosts.folder / f"{number}/identity.key") for number in range(3)}
    return hosts


@pytest.mark.parametrize(
    "release", [FIFTH, SEVENTH, EIGHTH, NINTH, TENTH, ELEVENTH, TWELFTH], ids=["5", "7", "8", "9", "10", "11", "12"]
)
async def test_one_host_reads_all_results_of_a_finished_run(release, tmp_path):
    async def program(group, number):
        model = await group.start_from({"w": np.zeros(3, np.float32)})
        first = model["w"].tolist(), group.step, len(group.contributors)
        return first, await group.sum({"examples": 0}), group.step

    hosts = hosts_of("finished", tmp_path, release)
    # From format 11 on, a run knows the arguments of its script.
    accept = ["changed_run"] * (release in (ELEVENTH, TWELFTH))
    assert await hosts.start(1, program, accept=accept) == (([6] * 3, 11, 3), {"examples": 30}, 12)


@pytest.mark.smoke
async def test_another_model_is_refused(tmp_path):
    errors = await hosts_of("finished", tmp_path).run(lambda group, number: group.start_from({"w": np.zeros(4)}))
    assert all(isinstance(error, InvalidTree) and "f32[3] there" in str(error) for error in errors)


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
@all_forked
def test_the_program_of_an_unfinished_run_goes_on(tmp_path):
    program = unpacked("groups", tmp_path, FIFTH) / "member.py"
    # The changelog's upgrade step: a small masked mean needs a weight.
    program.write_text(program.read_text().replace('model["w"] + number})', 'model["w"] + number}, weight=1)'))
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    with ExitStack() as stack:
        members = []
        for own in hosts:
            command = [sys.executable, "member.py", "unfinished", "0", own, *hosts]
            members.append(stack.enter_context(subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE)))
            stack.callback(members[-1].kill)
        ends = [json.loads(member.communicate()[0]) for member in members]
    assert ends == [{"step": 11, "w": [6] * 3}] * 3  # four means before the kill, and two after it
