import subprocess
import sys
from dataclasses import fields

import pytest

from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE, DEFAULT_ALGORITHM
from p2pfl.course.config import from_mapping
from p2pfl.learn.compression.settings import CompressSpec, UpSpec
from p2pfl.rounds.gossip.settings import DefendedSettings, GossipSettings, MixingSettings
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.tables.sums.method import TableSettings
from p2pfl.tables.vertical.settings import VerticalSettings
from p2pfl.topology.families import build


def test_each_course_is_where_the_catalogue_says() -> None:
    assert {name: course.name for name, course in ALGORITHMS.items()} == {name: name for name in ALGORITHMS}


@pytest.mark.slow
@pytest.mark.parametrize("name", CATALOGUE)
def test_an_entry_agrees_with_the_declaration(name: str) -> None:
    """Sites decide by the entry, and nodes run the declaration."""
    entry, algorithm = CATALOGUE[name], ALGORITHMS[name]
    traits, settings = algorithm.traits, algorithm.settings
    assert (entry.kind == "vertical") == (algorithm.party_model is not None)
    assert (entry.kind == "tables") == algorithm.of_tables
    assert (entry.kind in ("server", "personal")) == (traits is not None and traits.server)
    if traits is not None and traits.server:
        assert (entry.kind == "personal") == ("I9" not in (traits.invariants or ())) or name == "pooled"
    servers = 7 - len(algorithm.learners(build("hierarchy", 7)))
    streams = algorithm.streams(settings(), CompressSpec(UpSpec(select="top-k")))
    passed_on = streams or name in ("fedsage", "fts")
    assert entry.receivers == ("edge" if servers > 1 else "all" if passed_on else "usual")
    assert entry.tunes == ("over" in {each.name for each in fields(settings)})
    shared = (FedAvgSettings, GossipSettings, MixingSettings, DefendedSettings, VerticalSettings, TableSettings)
    assert entry.bases == tuple(base.__name__ for base in shared if issubclass(settings, base))


def test_the_settings_that_load_without_torch_are_those_of_the_default_algorithm() -> None:
    config = from_mapping({"course": {"name": DEFAULT_ALGORITHM}}, check=False)
    assert type(config.course) is ALGORITHMS[DEFAULT_ALGORITHM].settings


@pytest.mark.slow
def test_entries_import_neither_torch_nor_the_named_code() -> None:
    program = """
import sys
from p2pfl.course.catalogue import entry_of
assert [entry_of(name).kind for name in ("ditto", "colorsys:MINE", "later")] == ["personal", "own", "own"]
assert not {"torch", "colorsys", "p2pfl.algorithms"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_names_that_are_no_course() -> None:
    assert "fedsgd" not in ALGORITHMS
    assert 7 not in ALGORITHMS
    assert ALGORITHMS.get("fedsgd") is None
