"""The port that a node without --listen takes from its list of peers."""

import pytest

from p2pfl.errors import ListenFailed
from p2pfl.host import own_port


class Ports:
    """Stands for a node on a host whose port 7709 is in use."""

    def __init__(self) -> None:
        self.opened: list[str] = []

    async def listen(self, address: str) -> None:
        if address.endswith(":7709"):
            raise ListenFailed("in use")
        self.opened.append(address)


@pytest.mark.parametrize(
    ("listed", "seats", "opened"),
    [
        ("north:7700 here:7701 south:7702", 3, ["0.0.0.0:7701"]),
        ("north:7700 here:7701", 5, ["0.0.0.0:7701"]),
        ("127.0.0.1:7709 127.0.0.1:7701 127.0.0.1:7702", 3, ["127.0.0.1:7701"]),
        ("127.0.0.1:7700 127.0.0.1:7701", 3, []),  # a client of a hub on this host
        ("north:7700 south:7700 west:7700", 3, ["0.0.0.0:7700"]),  # behind a router
        ("north:7700 south:7700", 3, []),
        ("north:7700 south:7701 west:7702", 3, []),
        ("wss://here wss://north", 2, []),
    ],
)
async def test_the_port_is_that_of_this_host(
    monkeypatch: pytest.MonkeyPatch, listed: str, seats: int, opened: list[str]
) -> None:
    async def is_this_host(host: str) -> bool:
        return host in ("here", "127.0.0.1")

    monkeypatch.setattr(own_port, "_is_this_host", is_this_host)
    await own_port.listen_as_listed(node := Ports(), listed.split(), seats)
    assert node.opened == opened


@pytest.mark.parametrize(("seats", "is_told"), [(2, True), (3, False)])
async def test_a_port_in_use_is_a_failure_if_the_list_must_mean_this_node(
    monkeypatch: pytest.MonkeyPatch, seats: int, is_told: bool
) -> None:
    async def is_this_host(host: str) -> bool:
        return host == "here"

    monkeypatch.setattr(own_port, "_is_this_host", is_this_host)
    failure = await own_port.listen_as_listed(Ports(), ["north:7700", "here:7709"], seats)
    assert isinstance(failure, ListenFailed) == is_told
