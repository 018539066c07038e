"""Plays one run of `loop_program.py` on virtual time. `make.py` starts it with the code and the test kit of a release.

The three members keep their runs in `finished/NUMBER` or `killed/NUMBER`. A kill ends the process without any cleanup.
"""

import os
import sys
from functools import partial
from pathlib import Path

from loop_program import FINISHED, KILLED

from p2pfl import Identity, run_virtual
from p2pfl.peer_protocol.calls.commits import Voter
from tests.peer_protocol.members import Hosts

KILLED_IN = 3  # a round, counted from 0


def kill_in_training(number):
    if number == KILLED_IN:
        os._exit(0)


def kill_before_commit(number):
    """A quorum has stored its endorsement of this round's mean, and nobody has stored the commit."""
    learn = Voter.learn

    def learn_nothing_new(voter, certificate):
        if certificate.round >= voter.rounds:
            os._exit(0)
        return learn(voter, certificate)

    if number == KILLED_IN:
        Voter.learn = learn_nothing_new


def play(folder, run, program):
    hosts = Hosts(3, Path(folder), latency=0.01, run=run)
    for number in range(3):
        home = Path(folder, str(number))
        home.mkdir(parents=True, exist_ok=True)
        hosts.identities[number] = Identity.load_or_create(home / "identity.key")
    for outcome in run_virtual(hosts.run(program)):
        if isinstance(outcome, Exception):
            raise outcome


def main(name):
    if name in FINISHED:
        play("finished", FINISHED[name].run, FINISHED[name])
        return
    kill = kill_before_commit if name == "endorsed" else kill_in_training
    play("killed", KILLED[name].run, partial(KILLED[name], before_mean=kill))
    sys.exit(f"the run {name} has ended before it was killed")


if __name__ == "__main__":
    main(sys.argv[1])
