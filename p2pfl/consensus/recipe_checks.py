"""A member's check of the leader's recipe, against what it knew of the sum before the masks came off."""

from collections.abc import Collection, Mapping, Sequence

from p2pfl.crypto.masks import SCALAR_BYTES, agree, commitment, mask_key, public_of
from p2pfl.sums.secagg import SessionRoster
from p2pfl.sums.sliced.recipe import Recipe

__all__ = ["wrong_in_recipe"]


def wrong_in_recipe(
    recipe: Recipe, roster: SessionRoster, survivors: Collection[str], commitments: Mapping[str, bytes]
) -> list[str]:
    """Words for the parts of a recipe that do not belong to a sum. `commitments`: of all that have shared, by id."""
    wrong = []
    if (recipe.model, recipe.roster, recipe.cipher) != (roster.session.model, roster.sum_id, roster.cipher):
        wrong.append("the session")
    if recipe.ranges != roster.ranges:
        wrong.append("the ranges")
    own_masks = recipe.masks[: len(survivors)]
    shared_masks = list(recipe.masks[len(survivors) :])
    lost = sorted(commitments.keys() - survivors)
    are_own_right = _are_committed(own_masks, [commitments.get(owner) for owner in sorted(survivors)])
    if not are_own_right or shared_masks != _masks_of_lost(lost, recipe.lost_seeds, roster, survivors):
        wrong.append("the masks")
    return wrong


def _are_committed(masks: Sequence[tuple[bytes, bool]], commitments: list[bytes | None]) -> bool:
    if any(is_added or len(seed) != SCALAR_BYTES for seed, is_added in masks):
        return False
    return [commitment(int.from_bytes(seed, "little")) for seed, _ in masks] == commitments


def _masks_of_lost(
    lost: Sequence[str], seeds: Sequence[bytes], roster: SessionRoster, survivors: Collection[str]
) -> list[tuple[bytes, bool]] | None:
    """The masks that survivors share with lost members; None unless the seeds give the keys that those have signed."""
    if len(seeds) != len(lost):
        return None
    masks = []
    for owner, seed in zip(lost, seeds, strict=True):
        if owner not in roster or len(seed) != SCALAR_BYTES:
            return None
        private = mask_key(int.from_bytes(seed, "little"))
        if public_of(private) != roster[owner].parts[1]:
            return None
        for peer in roster.neighbours(owner):
            if peer in survivors:
                masks.append((agree(private, roster[peer].parts[1]), peer > owner))
    return masks
