"""The rule by which a site accepts the members of a masked sum. There is no I/O here.

The difference of two sums, with and without a site, is nearly that site's value. So the members of a site's first sum
are its *founders*, and it adds to a later sum only if:

1. every missing founder, and every member that is no founder, has consented to being left out; and
2. it has consented itself, or at least two other members were in all its earlier sums.

Without the second part, two consenting sites of four, each absent once, would show the other two to each other. A site
cannot know whether the run had sums before its own first one, so the founders keep out a newcomer without consent.
"""

from collections.abc import Callable, Collection, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace

from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["ListObjection", "MemberPlan", "SiteStance", "planned"]


@dataclass(frozen=True, slots=True)
class ListObjection:
    """The reasons why a site refuses a list of members."""

    missing: frozenset[str] = frozenset()
    """Founders without consent that the list lacks."""
    newcomers: frozenset[str] = frozenset()
    """Members without consent that are no founders."""
    lacking: frozenset[str] = frozenset()
    """If too few sites would hide this one: the missing sites that it needs."""


@dataclass(frozen=True, slots=True)
class SiteStance:
    """All that one site knows by itself. Nothing in it is another node's word."""

    founders: frozenset[str] = frozenset()
    """Empty before its first sum."""
    steady: frozenset[str] = frozenset()
    """The sites that were in all its sums."""
    left_out: frozenset[str] = frozenset()
    """The sites for which its own operator has consented."""
    is_strict: bool = False
    """Whether only its own operator can excuse another site, and that site's signature cannot."""

    def excused(self, site: str, consented: AbstractSet[str]) -> AbstractSet[str]:
        """The sites that a sum may show. `site`: the owner of this stance; `consented`: those whose consent it has."""
        return self.left_out | (consented & {site} if self.is_strict else consented)

    def objection(self, site: str, members: Collection[str], consented: AbstractSet[str]) -> ListObjection | None:
        """The reasons against a sum of these members; None if the site adds to it.

        >>> stance = SiteStance(frozenset("abcd"), frozenset("abcd"))
        >>> stance.objection("a", "abc", set()).missing, stance.objection("a", "abc", {"d"})
        (frozenset({'d'}), None)
        >>> stance.after("abc").objection("a", "abd", {"c", "d"}).lacking
        frozenset({'c'})
        """
        if not self.founders:
            return None
        members, excused = frozenset(members), self.excused(site, consented)
        is_hidden = site in excused or len(self.steady & members) >= FEWEST_MASKED
        # Other runs may have left too few that were always there. Any sum but that of all could then be one too many.
        needed = self.steady if len(self.steady) >= FEWEST_MASKED else self.founders
        objection = ListObjection(
            missing=self.founders - members - excused,
            newcomers=members - self.founders - excused,
            lacking=frozenset() if is_hidden else needed - members,
        )
        return None if objection == ListObjection() else objection

    def after(self, members: Collection[str]) -> SiteStance:
        """The stance once the site has entered a sum of these members."""
        if not self.founders:
            return replace(self, founders=frozenset(members), steady=frozenset(members))
        return replace(self, steady=self.steady.intersection(members))

    def beside(self, sites: frozenset[str], steady: frozenset[str]) -> SiteStance:
        """The stance in a run of `sites`, of which only `steady` were in all of this site's sums in related runs.

        >>> stance = SiteStance().after("abc").beside(frozenset("abcd"), frozenset("abd"))
        >>> stance.objection("a", "abc", {"c", "d"}).lacking, stance.objection("a", "abcd", {"c", "d"})
        (frozenset({'d'}), None)
        """
        return replace(self, founders=sites, steady=steady & (self.steady if self.founders else sites))

    def renamed(self, old: str, new: str) -> SiteStance:
        """The stance after a site has renewed its key."""

        def with_new(ids: frozenset[str]) -> frozenset[str]:
            return ids - {old} | {new} if old in ids else ids

        return SiteStance(with_new(self.founders), with_new(self.steady), with_new(self.left_out), self.is_strict)


@dataclass(frozen=True, slots=True)
class MemberPlan:
    """The next sum, as the node that leads it sees it."""

    members: frozenset[str]
    """The largest list that all on it accept. It is empty if the run has to wait."""
    newcomers: frozenset[str] = frozenset()
    """The sites that are left out because they have come late, and have not consented."""
    objections: Mapping[str, ListObjection] = field(default_factory=dict)
    """The reasons of those that refuse the list of all others, by id."""


def planned(
    present: Collection[str], objection_of: Callable[[str, frozenset[str]], ListObjection | None]
) -> MemberPlan:
    """Leave sites out until the rest accept. `objection_of` gives the answer of a site to a list."""

    def objections_to(members: frozenset[str]) -> dict[str, ListObjection]:
        return {site: found for site in sorted(members) if (found := objection_of(site, members)) is not None}

    members = frozenset(present)
    objections = objections_to(members)
    # Newcomers go first. Otherwise the founders that object to them would go, and leave them a sum of their own.
    newcomers = frozenset[str]().union(*(each.newcomers for each in objections.values()))
    if newcomers:
        members -= newcomers
        objections = objections_to(members)
    refusing = objections
    while refusing:
        members -= refusing.keys()
        refusing = objections_to(members)
    if objections and len(members) < FEWEST_MASKED:
        members = frozenset()
    return MemberPlan(members, newcomers, objections)
