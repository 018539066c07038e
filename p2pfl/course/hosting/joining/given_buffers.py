"""The buffers of a client whose model begins a course. They leave without a mask, before other sites can compare."""

from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.errors import PolicyError, require
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.first_model import FirstModel
from p2pfl.modules.buffers import KEEP_LOCAL, is_blank
from p2pfl.rounds.script_hooks import script_of
from p2pfl.text import joined

__all__ = ["with_checked_buffers"]

# Only a training fills these, so they are as public as the weights.
_PRETRAINED = ("running_mean", "running_var", "num_batches_tracked")


def with_checked_buffers(first: FirstModel, policy: PolicyCheck) -> FirstModel:
    """The model that may leave. It names the buffers that may hold the site's data. Raises PolicyError."""
    script = script_of(policy.node)
    if script.traits.owns_training:  # a script with a `Group` compares its weights with the other sites'
        require(
            script.may_give_first,
            "the hub asks for this site's first weights, but the run has begun, or is to begin with the first site's; "
            "give all sites another name in run=",
        )
        return first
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
        policy.display.line(
            f"note: the course begins with this site's values of {joined(filled)}, without a mask; if such a buffer "
            f"comes from your data, {KEEP_LOCAL}"
        )
    return first
