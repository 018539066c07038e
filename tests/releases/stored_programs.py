"""Loads the programs that are stored in the samples."""

import runpy
import sys

from tests.peer_protocol import members


def stored_program(path):
    """Its globals. It imports the tests' kit by the name that the kit had in its release."""
    sys.modules["tests.group.members"] = members
    return runpy.run_path(str(path))
