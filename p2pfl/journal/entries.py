"""The names under which p2pfl keeps states in a journal. They are declared here, so that no two can collide."""

from enum import StrEnum, unique

__all__ = ["JournalEntry"]


@unique
class JournalEntry(StrEnum):
    """A name for `Journal.keep`. Its value is part of a file's name in stored runs, so it never changes."""

    ABSENT = "absent"
    AGREED = "agreed"
    AGREEMENT = "agreement"
    CONSENTS = "consents"
    DISCARDED = "discarded"
    EDGE_MEAN = "edge-mean"
    FIRST_LAYOUT = "first-layout"
    FIRST_WEIGHTS = "first-weights"
    FLOWER = "flower"
    FOUNDERS = "founders"
    GRANTED = "granted"
    GROWING = "growing"
    INDEXES = "indexes"
    JOINED = "joined"
    LEFT = "left"
    LEFT_OUT = "left_out"
    LOST_HOSTS = "lost-hosts"
    NEIGHBOUR_SUMS = "neighbour-sums"
    NEIGHBOURS_SERVED = "neighbours-served"
    NOISY_SUMS = "noisy-sums"
    OUTLIER_SCALE = "outlier-scale"
    OWN_PACE = "own-pace"
    PACES = "paces"
    PERSONAL_BEST = "personal-best"
    PLEDGE = "pledge"
    PORT = "port"
    PURSE = "purse"
    REPEATED = "repeated"
    RETURNED_HOSTS = "returned-hosts"
    ROW_COUNT = "row-count"
    ROWS = "rows"
    SEAT = "seat"
    SEATS = "seats"
    SECAGG = "secagg"
    SECAGG_EARLIER = "secagg-earlier"
    SHAPES = "shapes"
    SUMS = "sums"
    UPDATE = "update"
    VOTE = "vote"
    VOTER_CHAIN = "voter-chain"

    def of_topic(self, topic: str) -> str:
        """The name of an entry that exists once for each topic."""
        return f"{self}-{topic}"
