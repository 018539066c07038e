"""Stops the site that gives a run's first weights, if the other sites have other ones."""

from p2pfl.script.stop_checks.interface import Stops

__all__ = ["check_agreed", "check_shared"]


def check_agreed(stops: Stops, names: str) -> None:
    """Raise PolicyError, unless `names` is empty. They are the tensors for which other sites agree on other values.

    The run cannot simply begin with theirs: they may have the same seed, and only this site the checkpoint.
    """
    if names:
        cause = f"the run would begin with this site's {names}, but the others agree on other values"
        stops.stop("other_first_weights", cause, "load the same checkpoint, or use the same seed, at all sites")


def check_shared(stops: Stops, names: str, *, is_answered: bool) -> None:
    """Raise PolicyError, unless `names` is empty. They are the tensors that no other site is known to have."""
    if not names:
        return
    cause = f"the sites begin with different values of {names}, and this site's would leave without a mask"
    cure = "set one seed at all sites before you build the model, and pool values from your data with group.average"
    if "trainable_tokens" in names:  # PEFT copies them from the embeddings; its settings are compared only later
        cure = f"give PEFT the same token indices in the same order, {cure}"
    if not is_answered:
        cause = f"no other site has confirmed this site's values of {names}, which would leave without a mask"
        cure = "start the other sites with the same model and one seed, and this one again"
    stops.stop("other_first_weights", cause, cure)
