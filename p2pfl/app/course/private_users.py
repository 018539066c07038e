"""Keeps the vectors of users at their sites by default, where each site has its own file of ratings."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.data.rating_ids import listed_ids

if TYPE_CHECKING:
    from p2pfl.app.course.config import Config

__all__ = ["FACTORIZATION", "keeps_tensors", "private_user_settings", "shares_items"]

FACTORIZATION = "matrix-factorization"


def keeps_tensors(config: Config[Any]) -> bool:
    """Whether some tensors of the model stay at the sites, by `course.private` or by the algorithm's default."""
    traits = ALGORITHMS[config.course.name].traits
    return bool(config.shape.settings.private) or (traits is not None and traits.kept is not None)


def shares_items(config: Config[Any]) -> bool:
    """Whether a course averages vectors of items. If not, no site needs to name its items."""
    is_kept = any(fnmatchcase("item.weight", pattern) for pattern in config.shape.settings.private)
    return not (is_kept and config.model.name == FACTORIZATION)


def private_user_settings(config: Config[Any]) -> dict[str, Any]:
    """The changes to [course] without which it would average different users; none if no setting can prevent that."""
    if config.model.name != FACTORIZATION or config.partition.scheme != "own" or config.data.former_ids:
        return {}
    if listed_ids(config.data, "user") or keeps_tensors(config):
        return {}
    settings, changes = config.shape.settings, dict[str, Any](private=["user.*"])
    if config.course.name == "fedavg":
        changes["name"] = "fedper"  # it is federated averaging with a private part
    elif not settings.can_keep_tensors:
        return {}
    if config.shape.entry.kind != "gossip" and settings.evaluate in ("server", "both"):  # a server has no users
        changes["evaluate"] = "clients" if config.privacy.plain else "none"  # metrics would leave without noise
    return changes
