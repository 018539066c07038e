"""Keeps the vectors of users at their sites by default, where each site has its own file of ratings."""

from fnmatch import fnmatchcase
from typing import Any

from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.shape import CourseShape
from p2pfl.data.rating_ids import listed_ids
from p2pfl.data.specs import DataSpec
from p2pfl.privacy.spec import PrivacySpec

__all__ = ["FACTORIZATION", "keeps_tensors", "private_user_settings", "shares_items"]

FACTORIZATION = "matrix-factorization"


def keeps_tensors(shape: CourseShape) -> bool:
    """Whether some tensors of the model stay at the sites, by `course.private` or by the algorithm's default."""
    traits = ALGORITHMS[shape.algorithm].traits
    return bool(shape.settings.private) or (traits is not None and traits.kept is not None)


def shares_items(shape: CourseShape) -> bool:
    """Whether a course averages vectors of items. If not, no site needs to name its items."""
    is_kept = any(fnmatchcase("item.weight", pattern) for pattern in shape.settings.private)
    return not (is_kept and shape.model_name == FACTORIZATION)


def private_user_settings(shape: CourseShape, data: DataSpec, privacy: PrivacySpec) -> dict[str, Any]:
    """The changes to [course] without which it would average different users; none if no setting can prevent that."""
    if "ids-by-place" in data.reading or listed_ids(data, "user") or keeps_tensors(shape):
        return {}
    settings, changes = shape.settings, dict[str, Any](private=["user.*"])
    if shape.is_fedavg:
        changes["name"] = "fedper"  # it is federated averaging with a private part
    elif not settings.can_keep_tensors:
        return {}
    if shape.entry.kind != "gossip" and settings.evaluate in ("server", "both"):  # a server has no users
        changes["evaluate"] = "clients" if privacy.plain else "none"  # metrics would leave without noise
    return changes
