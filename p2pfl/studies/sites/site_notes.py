"""Tells the user of a site, when its service starts, of protection that its files seem to give and do not."""

from collections.abc import Iterator, Mapping
from dataclasses import fields

from p2pfl.crypto.identity import is_peer_id
from p2pfl.privacy.policy import Policy
from p2pfl.studies.sites.site_file import DataRules, MemberRules, ScriptRules
from p2pfl.text import joined

__all__ = ["founder_notice", "unused_rules"]


def founder_notice(tables: Mapping[str, MemberRules], *, demands_masks: bool, own: str) -> str:
    """A line for a site that lets the founder choose its partners; empty if each table lists them by id.

    A name is no better than no list, since the founder gives the names. `tables`: by their titles. `own`: its id.
    """
    unlisted = [title for title, rules in tables.items() if not _has_only_ids(rules)]
    if not unlisted:
        return ""
    return (
        f"{'WARNING' if demands_masks else 'note'}: the founder decides who else is in this site's masked sums, so it "
        "could fill them with empty sites and read this site's values; exchange ids with the other sites, never "
        f"through the founder, and give ids in partners, and in approved_for, in {joined(unlisted)} of site.toml. "
        f"This site's id is {own}"
    )


def _has_only_ids(rules: MemberRules) -> bool:
    """The founder could also give the name of an approved submitter to a node of its own."""
    approved = rules.approved_for if isinstance(rules, ScriptRules) else ()
    return rules.partners is not None and all(map(is_peer_id, (*rules.partners, *approved)))


def unused_rules(of_file: Policy, data: Mapping[str, DataRules]) -> Iterator[str]:
    """A line for each data set that lacks a rule of policy.toml, which was copied only when the data set was added."""
    given = [each for each in fields(Policy) if getattr(of_file, each.name) != each.default]
    for name, rules in data.items():
        lacking = [each.name for each in given if getattr(rules.policy, each.name) == each.default]
        if lacking:
            yield (
                f"note: policy.toml has {joined(lacking)}, but jobs on {name} follow only site.toml; copy that "
                f"below [data.{name}.policy] there"
            )
