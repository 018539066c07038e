"""Holds a course against the policy of this site, and tells the hub of a refusal."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

import orjson

from p2pfl.course.hosting.joining.offers import CourseText, ask_hub, checked_tables, readable
from p2pfl.course.hosting.joining.resume import begun, interrupted
from p2pfl.course.hosting.joining.seats import Decline
from p2pfl.course.hosting.node_process.process_options import SiteOptions
from p2pfl.course.policy.disclosures import barred
from p2pfl.course.policy.exposure import exposures
from p2pfl.course.policy.rules import Breach, SiteFacts, breaches, needed_words, refuse
from p2pfl.course.policy.search import AnnouncedTrial, trial_breaches
from p2pfl.course.policy.strangers import strangers
from p2pfl.course.policy.terms import Terms
from p2pfl.course.policy.terms_page import terms_page
from p2pfl.course.runs.run_folder import RunMark, finished_trials
from p2pfl.course.status.sent import SentRecord
from p2pfl.errors import ConfigError, LinkError, PolicyError, RemoteError
from p2pfl.host.launched import Launched
from p2pfl.learn.training.per_seat import HostTrain
from p2pfl.node.node import Node
from p2pfl.privacy.gate import Gate
from p2pfl.privacy.words import Word
from p2pfl.remedy import Wording
from p2pfl.rounds.secure.all_sites import AllSites, allowed_nodes
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sum_record import SumRecord
from p2pfl.terminal.console import Display
from p2pfl.wire.reveals import Reveals

__all__ = ["PolicyCheck"]

_DECLINE_SECONDS = 5.0


@dataclass(slots=True, eq=False)
class PolicyCheck:
    """The checks of one node. Every kind of client uses them before it takes a seat, and again with its data."""

    node: Node
    options: SiteOptions
    display: Display
    sent: SentRecord = field(default_factory=SentRecord)
    warnings: list[str] = field(default_factory=list)
    """Those that have been printed."""
    own_train: HostTrain = field(default_factory=dict)
    """The values of [train] that this host sets for itself. The policy judges a course with them."""
    trial: AnnouncedTrial | None = None
    """The trial that the node runs, if the course is one of a search."""
    has_own_roles: bool = False
    """Whether the program of this host adds roles to the course."""
    wording: Wording = "command"
    has_own_noise: bool = False
    """See `SiteFacts.own_noise`."""
    own_kinds: frozenset[Reveals] = frozenset()
    """The kinds of messages that a script's own calls add to those of the course."""
    sums_file: Path | None = None
    """The record of a script's masked sums, in its own folder; None: the host's, which all its courses share."""
    _words: tuple[Word, ...] = field(default=(), init=False)  # those that the last review has needed
    _words_of_stops: set[Word] = field(default_factory=set, init=False)
    _has_told_of_strangers: bool = field(default=False, init=False)

    def review(self, terms: Terms, site: SiteFacts, offered: CourseText | None = None) -> list[Breach]:
        """The rules that a course breaks. Those that only warn count once the seat is known.

        From then on, the node sends only the kinds of messages that this course has. `offered`: see `changes`.
        """
        if offered is not None:
            if changes := self.changes(terms, offered):
                return changes
            self.trial = offered.trial
        site = replace(site, own_noise=self.has_own_noise, allowed=self._allowed, wording=self.wording)
        found = breaches(self.options, terms.with_train(self.own_train), site)
        if not any(breach.binding for breach in found):
            self._words = tuple(needed_words(self.options, terms.with_train(self.own_train), site))
            kinds = self.node.dispatch.barred = barred(self.options, terms, trains=site.trains) - self.own_kinds
            requires_protection = None in kinds
            # The types of a course's own algorithm could not be told from those of the roles.
            self.node.dispatch.allows_own_types = (
                self.has_own_roles and not requires_protection and terms.family != "own"
            )
        return [breach for breach in found if breach.binding or site.seat is not None]

    def check(self, terms: Terms, site: SiteFacts) -> None:
        """Raise PolicyError if the course breaks the policy, and print its warnings; see `review`."""
        refuse(found := self.review(terms, site))
        for breach in found:
            self.tell(breach)
        if site.seat is not None:
            self.tell_of_strangers(terms, site)

    def tell_of_strangers(self, terms: Terms, site: SiteFacts) -> None:
        """Say once if others choose the members of this site's sums. Call it before the first value leaves."""
        if self._has_told_of_strangers:
            return
        site = replace(site, allowed=self._allowed, wording=self.wording)
        if event := strangers(self.options, terms, site, self.options.identity):
            self._has_told_of_strangers = True
            self.node.emit(event)

    def stop(self, word: Word, cause: str, cure: str) -> None:
        """Raise PolicyError, unless the site accepts `word`. The run has no folder yet, so `record_words` stores it."""
        Gate(self.options, None).stop(word, cause, cure)
        self._words_of_stops.add(word)

    def record_words(self, home: Path) -> None:
        """Store the accepted words that the course needs in the folder of its run. Raises JournalError."""
        for word in (*self._words, *self._words_of_stops):
            Gate(self.options, home).record(word)

    def row_notes(self, terms: Terms) -> list[str]:
        """The ways in which a course that this site keeps to its rules still shows single rows, unless accepted."""
        found = [] if self.options.single_rows else exposures(terms, strict=bool(self.options.row_rule))
        return [each.sentence for each in found if each.is_honest]

    def tell(self, breach: Breach) -> None:
        """Print a breach that does not bind, unless it has been printed before."""
        if not breach.is_note:
            self.warn(breach.sentence)
        elif breach.sentence not in self.warnings:
            self.warnings.append(breach.sentence)
            self.display.line(f"note: {breach.sentence}")

    def warn(self, sentence: str) -> None:
        """Print a warning, unless it has been printed before."""
        if sentence not in self.warnings:
            self.warnings.append(sentence)
            self.display.line(f"WARNING: {sentence}")
            self.display.row("warning", text=sentence)

    def floors(self, terms: Terms, run: str, server: str) -> SiteMinimums:
        """The gate for all sums of a run. `server`: its id. Raises JournalError if the record of sums is unusable."""
        if not terms.sums:
            return self.options.floors
        if self.sums_file is None:
            record = self.options.ledgers.sums(run, self.node.id)
        else:
            record = SumRecord(self.sums_file, run, self.node.id, is_short=terms.is_endless)
        exchange = exchange_of(self.node)
        absences = None if exchange is None else exchange.rule
        floors = replace(self.options.floors, needs_masks=True, record=record, absences=absences)
        if terms.entry.receivers == "edge":  # the root is on each allow list, but has no data that could hide a site
            floors = replace(floors, admits=server.__ne__)
        if not floors.needs_all_sites:
            return floors
        if (allowed := self._allowed) is None:
            return replace(floors, hosts=AllSites(frozenset(), terms.cohort))
        sites = allowed if terms.settings.server_trains else allowed - {server}
        return replace(floors, hosts=AllSites(sites, len(sites)))

    @property
    def _allowed(self) -> frozenset[str] | None:
        is_trial = Launched.here() is not None or getattr(self.node.transport, "in_process", False)
        return None if is_trial else allowed_nodes(self.node, getattr(self.options, "gone", ()))

    def marked(self, mark: RunMark) -> RunMark:
        """The mark of a new run, with its place in the search, if any."""
        if (trial := self.trial) is None:
            return mark
        self.display.line(f"trial {trial.number} of {trial.trials} of the search {self.options.search}")
        return replace(mark, search=self.options.search, trial=trial.number, is_last_trial=trial.number == trial.trials)

    def wanted_seat(self) -> int | None:
        """The seat to ask for. In a search it stays the same, because it decides which examples are held out."""
        return next((mark.seat for mark in self._finished().values()), self.options.seat)

    def _finished(self) -> dict[int, RunMark]:
        return {mark.trial: mark for _, mark in finished_trials(self.options.runs, self.options.search, self.node.id)}

    def changes(self, terms: Terms, course: CourseText) -> list[Breach]:
        """The breaches of a course that would replace this node's unfinished run and protects less.

        Also those of a trial of a search that the user has not accepted. All of them bind.
        """
        found, accepted = self._weakening(terms, course), self.options.search
        # The user has accepted a trial that this site resumes, but an upgrade changes the code of its search.
        resumed = begun(self.options, self.node.id, course.hash, course.run)
        if accepted and resumed is not None and resumed.mark.search:
            return found
        if course.trial is not None or accepted:
            with readable():
                tables = checked_tables(course)
                found += trial_breaches(course.trial, tables, accepted, self.options.rows, self._finished())
        return found

    def _weakening(self, terms: Terms, course: CourseText) -> list[Breach]:
        left = interrupted(self.options, self.node.id)
        if left is None or (left.mark.run, left.mark.course) == (course.run, course.hash):
            return []
        before = left.course
        if Terms(before).is_flower_app:  # no protection of such an app is known
            return []
        weaker = terms.weaker_than(Terms(before), self.options.rows) if before else ["a course that cannot be read"]
        sentence = (
            f"the hub has begun a run that protects less than {left.path}, because of {', '.join(weaker)}; to join it "
            "anyway, read its terms with --dry-run, and start again with --fresh"
        )
        return [Breach("no less protection than in the run before", sentence)] if weaker else []

    def show(self, terms: Terms, site: SiteFacts, more: Sequence[Breach] = (), notes: Sequence[str] = ()) -> None:
        """Print the terms of a course, for --dry-run. Raises PolicyError afterwards if the site would refuse it.

        `more`: breaches that were found elsewhere; `notes`: risks that remain.
        """
        terms = terms.with_train(self.own_train)
        site = replace(site, allowed=self._allowed)
        found = [*more, *breaches(self.options, terms, site)]
        if event := strangers(self.options, terms, site, self.options.identity):
            notes = [event.sentence, *notes]
        lines = terms_page(terms, site, self.options, self.options.policy, found, notes)
        self.display.lines(lines)
        self.display.row("terms", text="\n".join(lines), breaches=[asdict(breach) for breach in found])
        if rules := tuple(dict.fromkeys(breach.rule for breach in found if breach.binding)):
            raise PolicyError(f"the course breaks these rules of this site: {', '.join(rules)}", rules)

    def secret(self, mark: RunMark, *, named_by_course: bool) -> bytes:
        """The secret for the seeds of training code in a run; empty if the course's seed alone decides.

        It follows from this node's key, so a restart draws the same numbers, and another run draws others.
        """
        signer, seeds = self.node.transport.signer, self.options.seeds
        if seeds == "course" or (seeds == "auto" and named_by_course):
            return b""
        assert signer is not None, "a host has a key"
        signature = signer.sign(b"p2pfl seeds v1\0" + orjson.dumps([mark.run, mark.course]))  # never sent
        return hashlib.blake2b(signature.encode(), digest_size=32).digest()

    @asynccontextmanager
    async def declining(self, course: CourseText, *, new: bool) -> AsyncIterator[None]:
        """Tell the hub which rules made the block refuse its course. `new`: a seat that it gave is free again."""
        try:
            yield
        except PolicyError as error:
            if course.terms.is_hubless and not self.node.peer(course.hub).connected:  # its author may be gone for good
                raise
            recording = self.sent.written_to(self.options.runs, is_shared=True)
            with suppress(ConfigError, LinkError, RemoteError, TimeoutError), recording:
                async with asyncio.timeout(_DECLINE_SECONDS):
                    await ask_hub(self.node, course.hub, Decline(error.rules, frees_seat=new))
            raise
