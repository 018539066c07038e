"""Collects what `--dry-run` shows. It takes no seat, makes no run folder, and sends nothing about data."""

import asyncio
from dataclasses import replace
from typing import Any, NamedTuple

from p2pfl.consensus.founding import SETTLE_SECONDS
from p2pfl.course.config import Config, config_of
from p2pfl.course.hosting.course_text import expected_by
from p2pfl.course.hosting.enrolment import Enrolment
from p2pfl.course.hosting.joining.offers import checked_tables, readable
from p2pfl.course.hosting.joining.resume import begun
from p2pfl.course.hosting.run_opening import load_training
from p2pfl.course.hosting.site_data import holders_of, terms_of
from p2pfl.course.policy.rules import Breach, SiteFacts, breaches
from p2pfl.course.policy.terms import Terms
from p2pfl.course.references import NeedsPermission
from p2pfl.course.shape import OWN_MODEL
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.specs import is_named
from p2pfl.errors import ConfigError
from p2pfl.rounds.secure_settings import server_notes

__all__ = ["Review", "review_course"]


class Review(NamedTuple):
    """The arguments of `PolicyCheck.show`."""

    terms: Terms
    site: SiteFacts
    more: list[Breach]
    notes: list[str]


async def review_course(enrolment: Enrolment) -> Review:
    """Review this host's own course, or that of its peers. Raises UserError if its own cannot work."""
    options, site, config = enrolment.options, enrolment.site, enrolment.config
    if config is not None and not options.peers:
        return await _review_own(enrolment, config)
    may_found = config is not None and len(options.peers) > 1
    try:
        async with asyncio.timeout(SETTLE_SECONDS if may_found else None):
            course = (await enrolment.opener.offer(begun(options, enrolment.node.id), chosen=config is not None)).course
    except TimeoutError:
        assert config is not None, "there is no limit otherwise"
        return await _review_own(enrolment, config)
    await load_training(course.terms)
    try:
        config = enrolment.opener.own_part(course)
    except NeedsPermission as error:  # reading the course would import its code
        with readable():
            terms = Terms(checked_tables(course))
            breaches(options, terms, SiteFacts())  # fails here if the tables are malformed
        return Review(terms, SiteFacts(describes=course.draft), [Breach("code", str(error))], [])
    terms = terms_of(config)
    facts = replace(site.before_reading(config, options.seat, course.columns), describes=course.draft)
    is_built_in = is_named(config_of(config, options.seat).data.source)
    has_data = is_built_in or bool(enrolment.data.source or enrolment.config)
    binding = any(each.binding and each.rule == "columns" for each in breaches(options, terms, facts))
    more = enrolment.policy.changes(terms, course)
    if config.model.name == OWN_MODEL:  # a script has the data
        facts = replace(facts, own_code=True)
    elif has_data and not (options.without_data or binding):
        seat = holders_of(config)[terms.family == "vertical"] if options.seat is None else options.seat
        try:
            setup = await site.read(config, seat, expected_by(course))
            facts = replace(site.facts(setup, seat, describes=course.draft), seat=options.seat)
            more += enrolment.opener.budget_breaches(setup, seat)
            more += (Breach("data", note, binding=False) for note in setup.reading_notes)
        except ConfigError as error:
            more.append(Breach("fitting data", f"the data of this site do not fit the course: {error}"))
    return Review(terms, facts, more, _notes(config, options.seat))


async def _review_own(enrolment: Enrolment, config: Config[Any]) -> Review:
    """Review the course of this host's file, as its hub."""
    site = enrolment.site
    seat = enrolment.founder.first_seat(config)
    facts = site.before_reading(config, seat)
    more: list[Breach] = []
    if not site.is_absent(config, seat):
        setup = await site.read(config, seat, ExpectedSchema.unknown())
        facts, more = site.facts(setup, seat, describes=True), enrolment.opener.budget_breaches(setup, seat)
    return Review(terms_of(config), replace(facts, is_hub=True), more, _notes(config, seat))


def _notes(config: Config[Any], seat: int | None) -> list[str]:
    """The risks that remain in a course with protection."""
    of_server = server_notes(config.course) if seat == 0 else []
    return [*of_server, *config.privacy.notes]
