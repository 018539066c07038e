"""The statements about privacy that the status of a group and that of a course have in common."""

from collections.abc import Sequence

from msgspec.structs import replace

from p2pfl.host.monitoring.status import PrivacyAnswer, PrivacyStatus
from p2pfl.host.monitoring.words import listed

__all__ = ["NO_NOISE", "SUMS_SHOW", "with_exposure"]

NO_NOISE = PrivacyAnswer("Unlimited: p2pfl adds no noise", "Only differential privacy protects records.")
SUMS_SHOW = (
    "A sum hides nothing that only one site contributes. Two sums with and without a site would show that site, so "
    "the run waits for a missing site, unless it has consented or the other sites' operators leave it out."
)


def with_exposure(privacy: PrivacyStatus, left_out_by: Sequence[str]) -> PrivacyStatus:
    """The answers of a site that these sites have left out without its consent. Without any, they stay the same."""
    if not left_out_by:
        return privacy
    detail = (
        f"{listed(left_out_by)} left this site out without its consent. "
        "From the sums with and without it, the others could see its update and its weight."
    )
    return replace(privacy, readers=PrivacyAnswer("The other sites", detail))
