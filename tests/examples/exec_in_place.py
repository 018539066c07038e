"""A library for the mark `preloaded`. `python -m p2pfl.node SCRIPT` then runs its script in the same fork."""

import os
import sys

from tests.template import run


def execve(python, command, environment):
    os.environ.update(environment)
    run(*command[1:])
    sys.stdout.flush()
    os._exit(0)


os.execve = execve
