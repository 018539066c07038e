"""A group of peers loads only what it needs, before its first round, and without garbage collections."""

from __future__ import annotations

import gc
import importlib

import pytest

import p2pfl
from p2pfl.collector import collector_paused
from tests.benchmarks.against_release.trees import ROOT
from tests.benchmarks.group_start import run_group
from tests.project.test_architecture import CORE

UNNEEDED = ("topology", "group.ranks.entry", "privacy.ledger", "privacy.pld", "privacy.record_budget")


@pytest.mark.slow
@pytest.mark.sockets
def test_peers_load_only_their_part_of_the_core_and_nothing_in_a_round() -> None:
    found = run_group(ROOT)
    loaded = {name.removeprefix("p2pfl.") for name in found["early"] if name.startswith("p2pfl.")}
    assert {"group.group", "host.host", "modules.kinds"} <= loaded
    assert {name.partition(".")[0] for name in loaded} <= {folder for layer in CORE for folder in layer}
    assert loaded.intersection(UNNEEDED) == set()
    assert [name for name in found["late"] if name.startswith(("p2pfl.", "numpy."))] == []


def test_a_public_name_is_loaded_without_collections(monkeypatch: pytest.MonkeyPatch) -> None:
    home = importlib.import_module(p2pfl.Node.__module__)
    seen = []
    monkeypatch.setattr(importlib, "import_module", lambda name: seen.append(gc.isenabled()) or home)
    p2pfl.__getattr__("Node")
    assert seen == [False]


def test_a_pause_leaves_the_collector_as_it_was() -> None:
    before = gc.isenabled()
    with pytest.raises(ImportError), collector_paused():
        with collector_paused():
            pass
        assert not gc.isenabled()
        raise ImportError
    assert gc.isenabled() == before
