"""Addresses of peers behind a relay: "relay:<id of the relay>/<id of the peer>"."""

__all__ = ["shown", "through", "way"]

_SCHEME = "relay:"


def way(relay: str, peer: str) -> str:
    """The address of `peer` behind `relay`, by their ids."""
    return f"{_SCHEME}{relay}/{peer}"


def through(address: str) -> tuple[str, str] | None:
    """Split a relayed address into the ids of the relay and the peer. None for any other address.

    >>> through(way("hub", "alice")), through("hub:7700")
    (('hub', 'alice'), None)
    """
    if not address.startswith(_SCHEME):
        return None
    relay, _, peer = address.removeprefix(_SCHEME).partition("/")
    return relay, peer


def shown(address: str) -> str:
    """Shorten an address for people. Two complete ids would have 104 characters.

    >>> shown(way("0123456789abcdef", "alice"))
    'alice through 0123456789'
    """
    ends = through(address)
    return address if ends is None else f"{ends[1][:10]} through {ends[0][:10]}"
