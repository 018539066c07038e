"""The kinds of things that a message can tell of its sender and the sender's data."""

from enum import Enum

__all__ = ["Reveals"]


class Reveals(Enum):
    """The most that a message type tells: `class Update(Message, reveals=Reveals.UPDATE)`.

    A host records it in sent.jsonl, by these words, and sends no kind that its course does not have.
    """

    NOTHING = "rounds, keys, signatures and requests"
    NODE = "name, addresses and software of this node"
    REFUSAL = "the rules of the policy that the course breaks"
    FAILURE = "the kind of a failure"

    COURSE = "the course, with a description of the data"
    DESCRIPTION = "description of the data"
    CALL = "the kind of a call and the time that it took, with the names, shapes and types of its tensors"
    SOURCES = "hashes of the course's source files"

    FIRST_MODEL = "the weights with which the course begins"
    COMMON_MODEL = "common model"
    EVALUATED_MODEL = "common model, for evaluation"
    FINAL_MODEL = "final model"
    MIXED_MODEL = "mixed model, for a late neighbour"
    OWN_MODEL = "this node's model"
    UPDATE = "model update"
    MASKED_UPDATE = "model update, masked"
    MASKED_SUM = "sum of the members' values, masked"
    MASKED_EXTENTS = "the weight of the update and the size of its changes, masked"
    RANGES = "the total weight of a sum, and the size of its changes"
    OWN_SHARES = "shares of the update, sealed"
    OTHER_SHARES = "shares of other clients, sealed"
    METRICS = "metrics, and the number of examples"
    PROFILE = "the number of examples, or the time of a training"
    ROW_COUNTS = "the number of examples, and a mean of the neighbours' numbers"
    DIGESTS = "hashes and weights of updates"

    MASKED_SUMS = "sums over this site's rows, masked"
    PLAIN_SUMS = "sums over this site's rows"
    SITE_NOTE = "categories or statistics of this site, without small groups"
    NODE_IDS = "ids of nodes with edges between sites"
    POOLED = "a question, with statistics of all sites"

    IDS = "ids of rows, encrypted"
    ROWS = "places of common rows"
    RESIDUALS = "residuals of rows, encrypted"
    COLUMN_SUMS = "sums over columns, encrypted or masked"
    ROW_VALUES = "a score or a side for each row"
    ROW_BINS = "the bin number of each cell"
    CHOSEN_SPLITS = "the splits that the trees make in the receiver's columns"

    APP_MESSAGE = "a message of a Flower app"
