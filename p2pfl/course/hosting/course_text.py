"""Writes the course that a hub sends to others, and checks a received one against this host's data and code."""

from collections.abc import Collection
from dataclasses import replace
from typing import Any

import msgspec
import orjson

from p2pfl.course.building.setup import Setup
from p2pfl.course.config import Config, course_hash, from_mapping, seat_tables, to_mapping
from p2pfl.course.hosting.joining.offers import CourseText, checked_tables
from p2pfl.course.identity import is_local_source
from p2pfl.course.permission import with_sources
from p2pfl.course.references import refuse_algorithm
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import DataSpec, is_common
from p2pfl.errors import ConfigError, CourseError, require
from p2pfl.learn.first_model import FirstModel
from p2pfl.sums.vectors import vector_hash

__all__ = ["check_model", "draft_of", "expected_by", "first_model", "read_course", "text_of", "withheld_start"]

_MOST_LAYOUT_BYTES = 240_000  # The head of a message takes 256 KiB, and has the rest of the course too.


def draft_of(config: Config[Any], hub: str, run: str, begun_as: str = "") -> CourseText:
    """The course for other nodes, as far as it is known without data.

    `hub`: the peer id of its hub; `begun_as`: the hash of a run that is resumed.
    """
    source, own_data = _unnamed(config.data), bool(seat_tables(config).with_data)
    # All hosts have the same built-in data, so there is nothing to prepare together.
    prepare = "alone" if is_common(source) and not own_data else config.data.prepare
    public = replace(
        with_sources(config, _unnamed),
        data=replace(config.data, source=source, files=(), prepare=prepare, reading=()),
        model=replace(config.model, start="given" if config.model.start else ""),
        availability=replace(config.availability, trace=""),
    )
    text = orjson.dumps(to_mapping(public)).decode()
    return CourseText(text, begun_as or course_hash(config), hub, run, draft=True)


def _unnamed(spec: DataSpec) -> str:
    """A stand-in for a local source, because others need not know the files of this host."""
    if not is_local_source(spec.source):
        return spec.source
    return "./data.txt" if spec.is_plain_text else "./data"


def text_of(setup: Setup, hub: str, run: str, kind: DataSchema, begun_as: str = "") -> CourseText:
    """The complete course for other nodes, with this description of the data. It takes long for a large model."""
    draft, setup = draft_of(setup.config, hub, run, begun_as), setup.at(None)
    if not setup.kind.trains:
        return replace(draft, draft=False)
    unsent = _unsent(setup, started=bool(setup.config.model.start))
    course = replace(draft, layout=setup.plain_layout, frozen=unsent, draft=False)
    if course.layout:
        course = replace(course, state=setup.model.state_entries(), meanings=setup.model.meaning_digests())
    if len(msgspec.json.encode((course.layout, course.state))) > _MOST_LAYOUT_BYTES:
        course = replace(course, layout=(), state=())  # Clients with torch fetch the layout apart.
    if setup.parts:
        return course
    if setup.config.shape.is_hubless:
        course = replace(course, first=vector_hash(setup.model.initial.numpy()))
    return replace(course.describing(kind), shape=setup.model.layout.digest, public=_public(setup))


def check_model(setup: Setup, course: CourseText) -> None:
    """Raise ConfigError if this host's model differs from that of the hub. It takes long for a large model.

    Of a seat's own model only the shared part matters, which `prepare` has compared with the general model.
    """
    if not setup.kind.trains:
        return
    setup = setup.at(None)
    require(
        course.shape in ("", setup.model.layout.digest),
        "this host's data have another number of features or classes than those of the hub, so the model does "
        "not fit; adjust data.labels, data.categories or data.drop",
    )
    require(
        course.public == _public(setup),
        "the examples of data.public on this host differ from those of the hub; use the same file on both",
    )
    started = bool(course.terms.model_start)
    unsent = _unsent(setup, started=started)
    require(
        unsent == course.frozen or not started,
        "the course starts from existing weights that each host needs, and those of this host differ; copy the "
        "hub's file, and name it with --model.start FILE",
    )
    require(
        unsent == course.frozen,
        f"the frozen weights of model {setup.config.model.name!r} differ: {unsent[:8] or 'none'} on this host, "
        f"{course.frozen[:8] or 'none'} on the hub; use the same files on both",
    )


def _public(setup: Setup) -> str:
    return "" if setup.public is None else setup.public.digest


def _unsent(setup: Setup, *, started: bool) -> str:
    """A digest of the weights that no message contains, so that all hosts must have them.

    `started`: whether the course starts from existing weights. A server sends these to clients that train them all.
    """
    frozen = setup.model.frozen_digest()
    return f"{frozen}{vector_hash(setup.model.initial.numpy())}" if started and not _sends_start(setup) else frozen


def _sends_start(setup: Setup) -> bool:
    traits = setup.algorithm.traits
    return traits is not None and traits.server and traits.whole


def first_model(setup: Setup) -> FirstModel:
    """The model with which a course begins. It takes long for a large model."""
    model, layout = setup.model, setup.model.layout
    return FirstModel(
        layout.schema,
        layout.trainable,
        model.frozen_digest(),
        model.initial.numpy(),
        model.state_entries(),
        model.meaning_digests(),
        model.normalisation_layers(),
    )


def withheld_start(setup: Setup) -> str:
    """The hash of the first weights if the hub does not send them, because each host must bring them; else empty."""
    return vector_hash(setup.model.initial.numpy()) if setup.config.model.start and not _sends_start(setup) else ""


def read_course(course: CourseText, code: Collection[str]) -> Config[Any]:
    """Read a peer's course. `code`: import paths of algorithms that it may have.

    Raises ConfigError if it has another one, and CourseError if it cannot be read.
    """
    tables = checked_tables(course)
    refuse_algorithm("the peer's course", tables, code)  # reading the tables imports it
    try:
        return from_mapping(tables, is_agreed=True)
    except ConfigError as error:
        raise CourseError(f"the peer's course cannot be read: {error}; install the same p2pfl on both hosts") from error


def expected_by(course: CourseText) -> ExpectedSchema:
    """The data that a peer's course needs. A draft has at most an outline."""
    return ExpectedSchema(course.kind, "the hub", outline=course.draft)
