"""The shape of a course is one answer, whether it comes from a course file, a peer's tables or the declaration."""

import ast
import inspect
import subprocess
import sys
from dataclasses import dataclass, fields, replace
from functools import partial

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.course.build import prepare
from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.course.config import Config, from_mapping, to_mapping, with_settled_weights
from p2pfl.course.policy.terms import Terms
from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError
from p2pfl.rounds.common_settings import CommonSettings, Setting, value_at
from tests.course.hosting.test_open_entry import open_course, running

pytestmark = pytest.mark.slow
DERIVED = {"has_finale", "trains_personally", "exposed", "exposed_selection", "uncompressed"}
DERIVED |= {"takes_plain_mean", "has_idle_rule", "server_optimizer", "has_only_personal_models"}
HOMONYMS = {"personal": {"bool"}, "pace": {"AsyncRoundEnd"}}  # of fedex, and of fedbuff
OWN_GOSSIP = replace(ALGORITHMS["dpsgd"], name="mine")


@dataclass(frozen=True)
class Minimal:
    name: str = "mine"
    rounds: int = 3


UNTELLING = replace(OWN_GOSSIP, settings=Minimal)


def settings_of(view: type) -> dict[str, Setting]:
    return {name: each for name, each in vars(view).items() if isinstance(each, Setting)}


def as_sent(config: Config) -> dict:
    return orjson.loads(orjson.dumps(to_mapping(config)))


def declared_flow(name: str) -> str:
    algorithm = ALGORITHMS[name]
    if algorithm.of_tables or algorithm.party_model:
        return "tables" if algorithm.of_tables else "columns"
    return "server" if algorithm.traits.server else "peers"


@pytest.mark.parametrize("name", CATALOGUE)
def test_the_hub_and_a_site_derive_the_same_shape_and_it_is_that_of_the_declaration(name):
    config = with_settled_weights(Config(ALGORITHMS[name].settings()))
    ours, theirs = config.shape, CourseShape(as_sent(config))
    for fact in ("flow", "membership", "result", *settings_of(CourseShape)):
        assert getattr(ours, fact) == getattr(theirs, fact), fact
    for setting in {"weights", *settings_of(CommonSettings)} - DERIVED:
        assert getattr(ours.settings, setting) == getattr(theirs.settings, setting), setting
    assert ours.flow == declared_flow(name)
    assert (ours.flow != "tables" and ours.result != "relevance") == ALGORITHMS[name].has_model


@pytest.mark.parametrize("name", CATALOGUE)
def test_a_variant_of_the_user_has_the_flow_of_its_settings_but_no_trusted_family(name):
    tables = as_sent(Config(ALGORITHMS[name].settings()))
    own = Terms({**tables, "course": {**tables["course"], "name": "./mine.py:MINE"}})
    assert own.flow == declared_flow(name)
    assert own.family == ("tables" if own.flow == "tables" else "own")


@pytest.mark.smoke
def test_every_setting_of_a_view_exists_with_its_type():
    """A misspelt or mistyped one would silently have its default."""
    courses = [Config(ALGORITHMS[name].settings()) for name in CATALOGUE]
    courses.append(from_mapping({"course": {"name": "hierarchical"}, "topology": {"parameters": {"edges": 3}}}))
    for view, sources in ((CourseShape, courses), (CommonSettings, [each.course for each in courses])):
        for name, setting in settings_of(view).items():
            values = [value for each in sources if (value := value_at(each, *setting._path)) is not None]
            values = [tuple(value) if isinstance(value, list) else value for value in values]
            others = {type(value).__name__ for value in values if not isinstance(value, setting._kinds)}
            assert values, name
            assert others == HOMONYMS.get(name, set()), name


@pytest.mark.parametrize("view", [CourseShape, CommonSettings])
def test_a_view_declares_each_setting_once(view):
    """The last of two would silently win."""
    body = ast.parse(inspect.getsource(view)).body[0].body
    names = [each.targets[0].id for each in body if isinstance(each, ast.Assign)]
    assert sorted(names) == sorted(settings_of(view))


def test_only_cox_has_a_baseline():
    courses = (Config(ALGORITHMS[name].settings()) for name in ("cox", "glm"))
    assert [CourseShape(as_sent(each)).settings.baseline for each in courses] == ["site", ""]


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["name", "open", "rounds", "robust", "groups", "mode"]), inner, max_size=3)
    ),
    max_leaves=6,
)


@given(st.dictionaries(st.sampled_from([each.name for each in fields(Config)]), JSON) | JSON)
def test_whatever_a_peer_sends_has_a_shape_with_typed_settings(tables):
    shape = CourseShape(tables)
    assert (shape.membership == "fixed") != shape.is_open
    for view in (shape, shape.settings):
        for name, setting in settings_of(type(view)).items():
            assert isinstance(getattr(view, name), setting._kinds), name


def test_a_shape_imports_neither_torch_nor_the_named_code():
    program = """
import sys
from p2pfl.course.shape import CourseShape
shape = CourseShape({"course": {"name": "colorsys:MINE", "evaluators": 1, "robust": {"rule": "colorsys:rule"}}})
assert (shape.flow, shape.settings.robust_groups, shape.noise.plain) == ("peers", 0, True)
assert not {"torch", "colorsys", "p2pfl.algorithms"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def own_open_course(algorithm: str, **settings) -> Config:
    tables = to_mapping(open_course())
    return from_mapping({**tables, "course": {"name": f"{__name__}:{algorithm}", **settings}})


async def test_an_open_course_with_an_own_gossip_algorithm_has_no_hub_and_outlives_its_author(tmp_path):
    config = own_open_course("OWN_GOSSIP", rounds=14, finish="agree")
    assert prepare(config).has_overlay
    assert Terms(as_sent(config)).is_hubless
    async with running(tmp_path, config) as sites:
        sites.enrolment = partial(sites.enrolment, code=(config.course.name,))
        sites.start("hub")
        sites.start("a")
        await sites.round("a", 3)
        sites.start("b", "a")
        await sites.round("b", 4)
        await sites.stop("hub", kill=True)
        sites.start("c", "b")
        assert len({await task for task in sites.tasks.values()}) == 1


def test_settings_that_hide_the_lack_of_a_server_are_refused_in_an_open_course():
    with pytest.raises(ConfigError, match=r"topology\.open .* MixingSettings"):
        own_open_course("UNTELLING")
