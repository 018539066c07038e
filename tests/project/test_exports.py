"""The names that `import p2pfl` offers: they resolve, they are documented, and what is logged reads well."""

import subprocess
import sys
from importlib.metadata import version

import pytest

import p2pfl
from p2pfl import MemoryNetwork, Node, Topology, algorithms
from p2pfl.topology import build

HEAVY = ("torch", "aiohttp", "networkx", "numpy", "nacl")


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted({*p2pfl.__all__} - {"ALGORITHMS"}))
def test_exports_resolve_and_are_documented(name) -> None:
    value = getattr(p2pfl, name)
    assert value.__name__ == name
    written = value.__doc__ or ""
    assert written.strip(), f"{name} has no docstring"
    assert not written.startswith(f"{name}("), f"the docstring of {name} is one that dataclasses make up"


def test_the_algorithms_are_exported() -> None:
    assert p2pfl.ALGORITHMS["fedavg"].name == "fedavg"


@pytest.mark.slow
@pytest.mark.parametrize("module", [p2pfl, algorithms], ids=lambda module: module.__name__)
def test_a_star_gives_the_exports_and_no_other_name(module) -> None:
    names = {}
    exec(f"from {module.__name__} import *", names)
    assert names.keys() - {"__builtins__"} == set(dir(module)) - {"__version__"}
    assert len(names) > 20
    assert "__version__" not in names
    assert not hasattr(module, "Nod")


def test_the_version_is_that_of_the_distribution() -> None:
    assert p2pfl.__version__ == version("p2pfl-aio")


def loaded_by(code: str) -> set[str]:
    """Which of the slow packages a fresh interpreter has loaded after running `code`."""
    script = f"{code}\nimport sys\nprint(*[name for name in {HEAVY!r} if name in sys.modules])"
    run = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    return set(run.stdout.split())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "allowed"),
    [
        ("import p2pfl", set()),
        ("import p2pfl.algorithms", set()),
        ("from p2pfl import Message, Request, Tensors, Node, Peer, MemoryNetwork, RemoteError, RoundEnded", set()),
        ("from p2pfl import Topology", set()),
        ("from p2pfl import Identity, NetworkKey", {"nacl"}),
        ("from p2pfl import WebSocketTransport", {"aiohttp", "nacl"}),
    ],
)
def test_names_load_no_more_than_they_need(code, allowed) -> None:
    assert loaded_by(code) <= allowed


@pytest.mark.slow
def test_the_import_installs_no_hook() -> None:
    hooks = "(list(sys.meta_path), list(sys.path_hooks), builtins.__import__)"
    program = f"import builtins, sys; before = {hooks}; import p2pfl, p2pfl.algorithms; assert before == {hooks}"
    subprocess.run([sys.executable, "-c", program], check=True)


async def test_representations_are_one_line() -> None:
    network = MemoryNetwork()
    async with (
        Node(transport=network.transport("hub"), listen="hub", name="hub", seat=0) as hub,
        Node(transport=network.transport("leaf"), peers=["hub"], name="leaf") as leaf,
    ):
        await leaf.meet([0])
        (peer,) = leaf.peers
        (link, *_) = next(iter(network.links.values()))
        assert repr(hub) == "<Node hub seat 0 on memory:hub, 1 peers>"
        assert repr(leaf) == "<Node leaf, 1 peers>"
        assert repr(peer) == "<Peer hub seat 0 linked>"
        shown = repr(link)
        assert shown.startswith("<MemoryLink")
        assert "\n" not in shown
        assert {"hub", "leaf"} <= set(shown.replace(">", " ").replace("<", " ").split()), shown
    assert repr(peer).endswith("not linked>")


def test_the_representation_of_a_topology_is_one_line() -> None:
    topology = build("ring", n=4)
    assert isinstance(topology, Topology)
    shown = repr(topology)
    assert shown.startswith("<Topology")
    assert "\n" not in shown
    assert len(shown) < 120
