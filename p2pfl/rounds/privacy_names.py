"""The values of `course.privacy`. They are apart from their settings, whose checks load numpy."""

__all__ = ["ADDITIVE", "CONSISTENT", "HOOD", "MASKED", "PRIVACY", "SECAGG", "THRESHOLD"]

MASKED = "masked"  # the exact sums of a method on tables
SECAGG = "secagg"
CONSISTENT = "secagg+consistency"
ADDITIVE = "additive"
THRESHOLD = "threshold"
PRIVACY = ("plain", SECAGG, CONSISTENT, ADDITIVE, THRESHOLD)
HOOD = "secagg-hood"  # in gossip
