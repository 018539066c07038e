"""Compares the settings that the hosts of a group must share."""

from collections.abc import Mapping

from p2pfl.text import plain

__all__ = ["disagreement"]

_MAX_NAMED = 5
_MAX_QUOTED = 60  # characters of a name or a value


def disagreement(here: Mapping[str, str], there: Mapping[str, str]) -> str:
    """Say which settings differ between this host and another. Both leave out those that they have never set.

    >>> disagreement({"train.lr": "0.1", "seed": "7"}, {"train.lr": "0.5", "seed": "7", "topology.open": "true"})
    'topology.open is unset here and true there, train.lr is 0.1 here and 0.5 there'
    """
    names = sorted(name for name in here.keys() | there.keys() if here.get(name) != there.get(name))
    said = [
        f"{_quoted(name)} is {_quoted(here.get(name, 'unset'))} here and {_quoted(there.get(name, 'unset'))} there"
        for name in names[:_MAX_NAMED]
    ]
    if len(names) > _MAX_NAMED:
        said.append(f"and {len(names) - _MAX_NAMED} more")
    return ", ".join(said)


def _quoted(text: str) -> str:
    return plain(text if len(text) <= _MAX_QUOTED else f"{text[:_MAX_QUOTED]}...")
