"""The uses of the README work as they stand there, on real processes, and print no warning.

Most are forks of a Python that has loaded only third-party libraries. The first simulation starts a new Python.
"""

import pytest

from tests.manual import ways_in

pytestmark = pytest.mark.slow


@pytest.mark.sockets
@pytest.mark.preloaded
@pytest.mark.parametrize(
    "way",
    [
        ways_in.comparison,
        ways_in.peers,
        ways_in.ring,
        ways_in.star,
        ways_in.script,
        ways_in.hosts,
        ways_in.simulations,
        ways_in.program,
    ],
)
def test_a_use_of_the_readme(way, tmp_path):
    way(tmp_path)
