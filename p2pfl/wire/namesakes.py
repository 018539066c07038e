"""Tells a program's message from a built-in one with the same name, its namesake.

Both have that name as their tag, and the program's has one more field. Nodes ignore fields that they do not know, so a
node of 0.9.0 that runs the same program still understands it. It would not understand another tag.
"""

from __future__ import annotations

from p2pfl.wire.packet import Incoming

__all__ = ["OWN_FIELD", "PLAIN_TAGS", "is_marked", "marked", "own_key"]

OWN_FIELD = "p2pfl/own"
"""No field of a class can have this name."""

PLAIN_TAGS = frozenset({
    "Abstention", "Accepted", "AddMasked", "AddMetrics", "AddPlain", "AddShares", "AddSlice", "AddToKey", "AdoptSplits",
    "Advert", "AgedModel", "AgreeOnNoise", "Answer", "AnswerCall", "AppEnded", "Applied", "Apply", "AskOutcome",
    "AskRecord", "AskRun", "AskRunEnd", "AwaitRound", "AwaitSlice", "BareModel", "BeginCall", "BestKept", "ChangeSent",
    "ChangesKept", "ClientProfile", "Combine", "Combined", "Compare", "Compared", "Conclude", "Concluded", "Confirm",
    "Confirmation", "Consult", "Convict", "CourseText", "Decline", "Declined", "Deliver", "Delivered", "DenyProcess",
    "DescribeData", "DescribeState", "Dissent", "EndApp", "EndTaken", "Endorse", "Endorsed", "Enlist", "Evaluate",
    "EvaluateHidden", "Fetch", "FetchAgreed", "FetchBins", "FetchCourse", "FetchDraft", "FetchFinal", "FetchForCall",
    "FetchLastModel", "FetchLastRound", "FetchLastTensor", "FetchLastVoters", "FetchLayout", "FetchMean", "FetchModel",
    "FetchPiece", "FetchProfile", "FetchRecord", "FetchResults", "FetchSlice", "FetchSources", "FetchSumKey",
    "FetchUpdate", "FetchValue", "FetchWeights", "Fetched", "FindHeldSum", "Finish", "FinishNews", "Finished",
    "FirstWeights", "Follow", "GatherMean", "Give", "GiveMasked", "GiveScores", "GiveSeat", "Grow", "HeldSum",
    "HistoryLacking", "Intersect", "Intersected", "Join", "JoinSum", "Keep", "KeepBest", "KeyParts", "Keys",
    "KnownOutcome", "LastRound", "LinkedModel", "ListNodes", "LoopVerdict", "Mask", "MaskForCall", "Masked",
    "MaskedExtents", "MaskedPiece", "MaskedSlice", "MaskedSummand", "MaskedValue", "Match", "MeanOfModels",
    "MeanRecord", "MeasureExtents", "MeasureForCall", "MeasuredShares", "Model", "ModelFollows", "ModelGiven",
    "ModelLayout", "ModelWeight", "NewsTaken", "NoContributor", "NodePage", "NodeSumsTaken", "NoiseKey", "Noted",
    "OfferData", "PeersGivenUp", "PlainSlice", "PlainSummand", "PlainValue", "PooledTaken", "Predicted", "Promised",
    "Pull", "Pulled", "Push", "Receipt", "ReportMean", "ResultTaken", "Reveal", "RevealForCall", "Roster",
    "RoundArrived", "RoundWaits", "RoundWeight", "RowBins", "RowCount", "RunEnd", "RunNews", "RunStanding", "Score",
    "Scores", "ScriptSeated", "SeatScript", "Seated", "Seeds", "SelectColumns", "SendChange", "SendTotal", "Share",
    "ShareForCall", "ShareStudy", "Shares", "ShowVoters", "ShowVotes", "Shuffle", "Shuffled", "Sides", "SignedModel",
    "SiteNote", "SiteWeight", "SliceAdded", "SlicesAdded", "Sources", "Split", "SplitShares", "StanceTold", "Stand",
    "Standing", "StateDescribed", "StateObtained", "StateOffered", "Stated", "Step", "StoredResults", "StudyShared",
    "SumKey", "Survey", "Surveyed", "Swap", "Swapped", "TakeNodeSums", "TakePooled", "TakeResult", "Tallied", "Tally",
    "TellOwn", "Testify", "TotalSent", "Train", "TwinFound", "TwinProof", "Unlink", "Unlinked", "Unshuffle",
    "Unshuffled", "Update", "UpdateLate", "UpdateOffered", "VoteRecord", "VotersShown", "Vouch", "Vouched", "Weigh",
    "Weighed", "Witnessed",
})  # fmt: skip
"""The built-in tags that could be the name of a class.

They are listed because their modules are loaded lazily, and all nodes must mark the same messages. The list is closed:
a new built-in message takes a tag with a slash, such as "group/status".
"""


def marked(json: bytes) -> bytes:
    """The encoded fields of a message, with the one that says that it is the program's."""
    rest = b"}" if json == b"{}" else b"," + json[1:]
    return b'{"%b":true%b' % (OWN_FIELD.encode(), rest)


def is_marked(content: Incoming) -> bool:
    """Whether a message says that it is the program's, and not the built-in one with its tag."""
    return OWN_FIELD in content.fields


def own_key(tag: str) -> str:
    """The key of a program's namesake in a table that may also have the built-in type. It is never sent or shown."""
    return f"{OWN_FIELD}/{tag}"
