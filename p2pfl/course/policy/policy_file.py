"""Writes a policy.toml with all rules explained."""

import dataclasses
import textwrap

from p2pfl.privacy.policy import Policy
from p2pfl.privacy.policy_reader import example_rule
from p2pfl.terminal.options import docstrings

__all__ = ["policy_template"]

_HEAD = """\
# The rules of this site. A node refuses every course that breaks one, before it takes part.
# `p2pfl join INVITATION --dry-run` shows what a course would reveal. Each rule is also an option, such as --min-rows.
"""


def policy_template() -> str:
    """A policy.toml with the usual rules, and all others as comments."""
    meanings, paragraphs = docstrings(Policy), [_HEAD]
    for rule in dataclasses.fields(Policy):
        meaning = textwrap.fill(
            meanings[rule.name], 120, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False
        )
        paragraphs.append(f"{meaning}\n{'' if rule.metadata.get('usual') else '# '}{example_rule(rule.name)}\n")
    return "\n".join(paragraphs)
