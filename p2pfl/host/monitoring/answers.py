"""The statements about privacy that the status of a group and that of a course have in common."""

from p2pfl.host.monitoring.status import PrivacyAnswer

__all__ = ["NO_NOISE", "SUMS_SHOW"]

NO_NOISE = PrivacyAnswer("Unlimited: p2pfl adds no noise", "Only differential privacy protects records.")
SUMS_SHOW = (
    "A sum hides nothing that only one site contributes. Two sums with and without a site would show that site, so "
    "the run waits for each site that may not be left out."
)
