"""The buffers of a script whose model begins a course. They leave without a mask, before other sites can compare."""

from __future__ import annotations

import logging

from p2pfl.app.host.joining.policy_check import PolicyCheck
from p2pfl.app.terminal.console import LoggedDisplay
from p2pfl.errors import PolicyError
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.first_model import FirstModel
from p2pfl.modules.buffers import KEEP_LOCAL, is_blank
from p2pfl.text import joined, log_note

__all__ = ["with_checked_buffers"]

# Only a training fills these, so they are as public as the weights.
_PRETRAINED = ("running_mean", "running_var", "num_batches_tracked")


def with_checked_buffers(first: FirstModel, policy: PolicyCheck) -> FirstModel:
    """The model that may leave. It names the buffers that may hold the site's data. Raises PolicyError."""
    buffers = list(ArrayLayout(first.layout).views(first.params).items())[first.trainable :]
    filled = [name for name, values in buffers if not is_blank(values)]
    unknown = [name for name in filled if not name.endswith(_PRETRAINED)]
    rules = policy.options.hiding_rules
    if rules and unknown:
        raise PolicyError(
            f"the policy has {rules[0]}, but the course would begin with this site's values of {joined(unknown)}, "
            f"without a mask; to keep such a buffer at its site, {KEEP_LOCAL} everywhere; to average it, fill it "
            "within the first round",
            (rules[0],),
        )
    if filled:
        _tell_of_buffers(filled, policy)
    return first


def _tell_of_buffers(names: list[str], policy: PolicyCheck) -> None:
    sentence = (
        f"the course begins with this site's values of {joined(names)}, without a mask; if such a buffer comes from "
        f"your data, {KEEP_LOCAL}"
    )
    if not isinstance(policy.display, LoggedDisplay):
        policy.display.line(f"note: {sentence}")
    elif all(name.endswith(_PRETRAINED) for name in names):
        log_note(logging.getLogger("p2pfl.events"), f"note: {sentence}")
    else:
        policy.display.line(f"WARNING: {sentence}")
