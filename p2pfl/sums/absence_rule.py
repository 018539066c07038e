"""One site's record for the rule on absences in one run: its stance, and the consents that it has seen."""

from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from typing import Protocol

import msgspec

from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted, JournalError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.sums.stance import ListObjection, SiteStance
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["AbsenceRule", "RelatedRuns", "StoredConsents", "stored_consents", "stored_stance"]

_MOST_CONSENTS = 20_000  # of others than founders, since any peer can make keys; 4 MB, and more sites than a run has


class StoredConsents(msgspec.Struct):
    """The part of the record that may be lost, since the other sites pass it on again."""

    signatures: dict[str, str] = {}
    """By the id of the site that has consented."""
    names: dict[str, str] = {}
    """The names of founders, by id, for the operator. They are the word of others."""
    addresses: dict[str, str] = {}
    """The same for their addresses."""
    site: str = ""
    """The id of this folder's own site; empty at a server that adds nothing."""
    is_passed_on: bool = False
    """Whether all linked sites have this site's own consent."""


def stored_consents(journal: Journal) -> StoredConsents:
    """The consents in the folder of a run; none if their file is missing or damaged."""
    kept = journal.kept(JournalEntry.CONSENTS)
    return StoredConsents() if kept is None else msgspec.json.decode(str(kept["consents"]), type=StoredConsents)


def stored_stance(journal: Journal) -> SiteStance:
    """The stance in the folder of a run. Raises JournalError if it is damaged, since it is a promise to the others."""
    try:
        kept = journal.intact(JournalEntry.FOUNDERS)
    except JournalError as error:
        problem = f"{journal.place}/kept-{JournalEntry.FOUNDERS}.safetensors cannot be used, since {error}"
        raise JournalError(problem, remedy="restore it from a backup, or begin a new run at all sites") from error
    if kept is None:
        return SiteStance()
    founders, steady, left_out = (frozenset(str(kept[name]).split()) for name in ("founders", "steady", "left_out"))
    return SiteStance(founders, steady, left_out)


class RelatedRuns(Protocol):
    """A site's other runs on the same data, whose sums can be subtracted from those of this run."""

    sites: frozenset[str]
    """All sites of this run. A sum of them all has been allowed already."""

    def entering(self, members: frozenset[str]) -> AbstractContextManager[frozenset[str]]:
        """Give the sites that were in all sums, and record the list unless the block raises. Raises JournalError.

        A list that needs no further check gets `sites`.
        """


class AbsenceRule:
    """Decides whether a site adds to a list of members, and remembers the lists that it has entered."""

    def __init__(
        self, signer: Signer, run: str, name: str, journal: Journal | None, *, consents: bool, is_strict: bool = False
    ) -> None:
        """`run`, `name`: the id and the name of the run; `consents`: whether the site's policy does.

        Raises JournalError.
        """
        self.signer = signer
        self.site = signer.peer_id
        self.run = run
        self._statement = b"p2pfl consent v1\0" + msgspec.json.encode([name, run])
        self._journal = journal
        self.stance = replace(SiteStance() if journal is None else stored_stance(journal), is_strict=is_strict)
        self._saved = self.stance
        self.consents = StoredConsents() if journal is None else stored_consents(journal)
        self.related: RelatedRuns | None = None
        self.version = 0
        """Rises with each new consent and each change of the stance."""
        # A stored consent is signed anew, since a group's run has another id after the loss of its majority.
        had_consented = self.consents.signatures.pop(self.site, None) is not None
        if consents or had_consented:
            self.consent()

    @property
    def has_consented(self) -> bool:
        """Whether this site may be left out itself."""
        return self.site in self.consents.signatures

    def excuses(self, site: str) -> bool:
        """Whether this site accepts that a sum shows that one."""
        return site in self.stance.excused(self.site, self.consents.signatures.keys())

    def objection(self, members: Collection[str]) -> ListObjection | None:
        """See `SiteStance.objection`."""
        return self.stance.objection(self.site, members, self.consents.signatures.keys())

    def check(self, members: Collection[str]) -> None:
        """Raise AggregationAborted unless this site adds to a sum of these members."""
        objection = self.objection(members)
        if objection is None:
            return
        if objection.missing:
            raise AggregationAborted("the sum lacks a site that has not consented to being left out")
        if objection.newcomers:
            raise AggregationAborted("the sum has a newcomer that has not consented to being left out")
        raise AggregationAborted("too few sites of this one's earlier sums are in the sum to hide it")

    def needs_whole_list(self, members: Collection[str]) -> bool:
        """Whether a session of these members must begin again after any loss.

        A check of the survivors would not do: the others could unmask a member that refuses them.
        """
        return not self.stance.excused(self.site, self.consents.signatures.keys()) >= set(members)

    async def enter(self, members: Collection[str]) -> None:
        """Check a list and store it, before anything is shared with its members. Raises AggregationAborted."""
        self.check(members)
        try:
            self._enter_beside_related(frozenset(members))
            await self.note_list(members)
        except JournalError as error:
            raise AggregationAborted("the node sends nothing, because it cannot save a record of it") from error

    def _enter_beside_related(self, members: frozenset[str]) -> None:
        """Two runs that each lose another site can show this one, as two such sums of one run would."""
        if self.related is None:
            return
        with self.related.entering(members) as steady:
            if len(steady & members) < FEWEST_MASKED and not self.excuses(self.site):
                # The leader hears of the new stance, and then waits instead of offering this list again.
                self._adopt(self.stance.beside(self.related.sites, steady))
                self.check(members)

    async def note_list(self, members: Collection[str]) -> None:
        """Store a list without a check, as a server does that adds nothing itself. Raises JournalError."""
        # A site that has consented needs nobody to hide it, and so spares the writes.
        if not (self.stance.founders and self.has_consented):
            self._adopt(self.stance.after(members))
        await self._save_stance()

    def consent(self) -> None:
        """Let the others go on without this site. That holds for the rest of the run."""
        if not self.has_consented:
            self.consents.signatures[self.site] = self.signer.sign(self._statement)
            self.version += 1

    def leave_out(self, sites: Collection[str]) -> None:
        """Consent in place of these sites, because this site's own operator has said so."""
        self._adopt(replace(self.stance, left_out=self.stance.left_out.union(sites) - {self.site}))

    def hear(self, signatures: Mapping[str, str]) -> None:
        """Take those consents that are new and genuine."""
        known = self.consents.signatures
        for site, signature in signatures.items():
            has_room = site in self.stance.founders or len(known) < _MOST_CONSENTS
            if site not in known and has_room and self.signer.verifies(site, self._statement, signature):
                known[site] = signature
                self.version += 1

    def rename(self, old: str, new: str) -> None:
        """Let a site that has renewed its key stay the same founder."""
        self._adopt(self.stance.renamed(old, new))
        if new == self.site and old in self.consents.signatures:
            self.consent()

    def _adopt(self, stance: SiteStance) -> None:
        if stance != self.stance:
            self.stance = stance
            self.version += 1

    async def _save_stance(self) -> None:
        stance = self.stance
        if self._journal is not None and stance != self._saved:
            sets = {"founders": stance.founders, "steady": stance.steady, "left_out": stance.left_out}
            await self._journal.keep(JournalEntry.FOUNDERS, {name: " ".join(sorted(sets[name])) for name in sets})
        self._saved = stance

    async def save(self) -> None:
        """Store the consents. A full disk costs only a wait after the next restart, until they are given again."""
        if self._journal is not None:
            with suppress(JournalError):
                await self._save_stance()
                await self._journal.keep(
                    JournalEntry.CONSENTS, {"consents": msgspec.json.encode(self.consents).decode()}
                )
