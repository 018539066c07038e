"""The three uses of the README work as they stand there, on real processes."""

import pytest

from tests.manual import ways_in


@pytest.mark.slow
@pytest.mark.sockets
@pytest.mark.parametrize("way", [ways_in.hosts, ways_in.simulations, ways_in.program])
def test_a_use_of_the_readme(way, tmp_path):
    way(tmp_path)
