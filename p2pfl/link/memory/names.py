"""Finds the nodes of a simulated network by the names that a program uses for them."""

from collections.abc import Callable, Iterable

from p2pfl.errors import ConfigError, require
from p2pfl.text import some

__all__ = ["NodeNames"]


class NodeNames:
    """The peer ids of all names so far: ids themselves, addresses, and the names of nodes."""

    def __init__(self, *, takes_any: bool) -> None:
        """`takes_any`: an unknown name counts as the id of a node that is started on demand."""
        self._takes_any = takes_any
        self._ids: dict[str, list[str]] = {}  # the latest comes last
        self.running: dict[str, list[Callable[[], None]]] = {}
        """The functions that stop the running nodes of each id. Guests share the id of their host."""

    def add(self, name: str, peer_id: str) -> None:
        """Note a name of a node."""
        if self._takes_any and name == peer_id:  # there may be millions of them
            return
        ids = self._ids.setdefault(name, [])
        if peer_id in ids:
            ids.remove(peer_id)
        ids.append(peer_id)

    def id_of(self, name: object, field: str) -> str:
        """The id of the running node with this name, or else of the last one. Raises ConfigError."""
        if not isinstance(name, str):
            raise ConfigError(f"{field}: {name!r:.60} is no name; give a node's name, address or id as a string")
        name = name.removeprefix("memory:")
        if name not in self._ids:
            if self._takes_any:
                return name
            raise ConfigError(f"{field}: no node is called {name!r:.60}; {self._remedy()}")
        ids = self._ids[name]
        running = [peer_id for peer_id in ids if peer_id in self.running]
        require(len(running) < 2, f"{field}: {len(running)} nodes are called {name!r}; give the `id` of one")
        return (running or ids)[-1]

    def ids_of(self, names: object, field: str) -> frozenset[str]:
        """The ids of one name or several. Raises ConfigError."""
        if isinstance(names, str) or not isinstance(names, Iterable):
            names = [names]
        return frozenset(self.id_of(name, field) for name in names)

    def _remedy(self) -> str:
        names = [name for name, ids in self._ids.items() if name not in ids] or list(self._ids)
        if not names:
            return "start the node first"
        return f"start it first, or take one of {some(names)}"
