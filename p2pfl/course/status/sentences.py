"""Words a status: the sentence that says how the run stands, and the lines around it."""

from collections.abc import Sequence

from p2pfl.course.runs.verdict_lines import OWN_MODELS_NOTE
from p2pfl.course.shape import OWN_MODEL
from p2pfl.course.status.curve import metric_title
from p2pfl.course.status.facts import CourseFacts
from p2pfl.host.monitoring.status import MemberStatus, NodeStatus, Phrase
from p2pfl.host.monitoring.words import as_sentence, clock, counted, listed, number, round_of, short
from p2pfl.peer_protocol.status.census import PeerCensus

__all__ = ["add_sentences", "waits_sentence"]

_NAMED = 2  # missing members that the sentence names
_DOING = {
    "training": "is training",
    "sending": "is sending its update",
    "here": "has sent its update",
    "idle": "waits until it is asked",
}


def add_sentences(
    status: NodeStatus, facts: CourseFacts, gone: Sequence[MemberStatus], reason: str, census: PeerCensus | None = None
) -> None:
    """Fill in the texts. `gone`: needed members without a link; `reason`: why the run ended, or what it waits for."""
    status.about, status.round_text = _about(status, facts), _round_text(status, facts)
    status.curve_title = _curve_title(status, facts)
    status.curve_note = "" if status.curve else _curve_note(status, facts)
    if status.curve and facts.is_of_script and facts.view == "gossip":
        status.verdict = [f"note: {OWN_MODELS_NOTE}"]
    reason = reason and as_sentence(reason)
    match status.state:
        case "starting" | "running" | "waiting" if census is not None:
            status.sentence, status.detail = _among_peers(status, census, gone, reason)
            status.round_text = as_sentence(census.alive_words())
        case "starting":
            status.sentence, status.detail = _starting(status, facts, gone, reason)
        case "running":
            status.sentence = [Phrase(_going(status, facts)), *_presence(status, facts, gone)]
            status.detail = _progress(status, facts, gone)
        case "waiting" if not gone:  # nobody in particular, in an open course
            status.sentence = [Phrase(f"Waiting for more nodes, after round {round_of(status.round, status.rounds)}")]
            status.detail = reason
        case "waiting":
            times = [member.since for member in gone if member.since is not None]
            since = f" since {clock(max(min(times), status.last_round_ended or 0))}" if times else ""
            status.sentence = [Phrase(f"Waiting{since} for "), *_names(gone, counted(len(gone), "node"))]
            status.detail = (facts.shape.settings.is_elected and reason) or _need(status, facts)
        case "finished" if status.result is not None:
            status.sentence = [Phrase(f"Finished at {clock(status.time)}: {status.result.sentence}")]
        case "finished":
            is_implied = status.metric.endswith("accuracy") and not _is_pooled(facts)
            name = "" if is_implied else f"{_metric_name(status.metric)} "
            result = f": {name}{number(status.curve[-1].value, 3)}" if status.curve else ""
            status.sentence = [
                Phrase(f"Finished at {clock(status.time)}{result} after {counted(status.round, 'round')}")
            ]
            status.detail = reason
        case "stopped":
            where = f"in round {round_of(status.round, status.rounds)}" if status.round else "before the first round"
            status.sentence, status.detail = [Phrase(f"Stopped at {clock(status.time)}, {where}")], reason


def waits_sentence(waits: Sequence[str]) -> str:
    """`waits`: as `Node.waits` words them."""
    return f"This node waits for {', and for '.join(dict.fromkeys(waits))}."


def _among_peers(
    status: NodeStatus, census: PeerCensus, gone: Sequence[MemberStatus], waits: str
) -> tuple[list[Phrase], str]:
    """The sentence and its detail, which are the same at the leader and at the others."""
    names = {member.seat: "this peer" if member.own else member.name for member in status.members}

    def name(seat: int) -> str:
        return names.get(seat, f"seat {seat}")

    needs = as_sentence(census.need_words())
    if status.state != "running":
        if gone and (status.state == "starting" or census.may_fail < 0):
            awaited = _names(gone, counted(len(gone), "peer"))
        else:
            awaited = [Phrase("a leader" if census.leader is None else "the next round")]
        margin = f"; {census.margin_words()}" * (census.may_fail < 0)
        detail = f"{as_sentence(census.alive_words() + margin)} {needs} {waits}"
        return [Phrase("Waiting for "), *awaited], detail.strip()
    sentence = [Phrase(f"Round {round_of(status.round, status.rounds)} is going on. ")]
    if gone:
        sentence += [*_names(gone, counted(len(gone), "peer")), Phrase(f" {_are(len(gone))} missing.")]
    else:
        sentence.append(Phrase(as_sentence(census.alive_words())))
    news = "; ".join(filter(None, (census.leader_words(name), census.lagging_words(name), census.margin_words())))
    outlook = "" if status.ends is None else f" At this pace the run ends at about {clock(status.ends)}."
    return sentence, f"Now {news}. {needs}{outlook}"


def _about(status: NodeStatus, facts: CourseFacts) -> str:
    if status.peers is not None:
        count = "An open course: " if facts.is_open else f"{facts.learners:,} "
        peers = f"{count}{'simulated ' * status.simulated}peers"
        return f"{peers} train one model without a server, each on its own data. Seen from {short(status.name)}."
    seen = f"Seen from {'the server' if status.view == 'server' else short(status.name)}."
    if status.view == "none":
        return seen
    if facts.is_open:
        how = " without a server" * (status.view == "gossip")
        return f"An open course: {'simulated ' * status.simulated}nodes come and go, and train one model{how}. {seen}"
    nodes = f"{facts.learners:,}" if facts.learners else "Several"
    if activity := facts.shape.kind.activity:
        return f"{nodes}{' simulated' * status.simulated} sites {activity}. {seen}"
    nodes += " simulated" * status.simulated + (" node trains" if facts.learners == 1 else " nodes train")
    return f"{nodes} one model{' without a server' * (status.view == 'gossip')}, each on its own data. {seen}"


def _starting(
    status: NodeStatus, facts: CourseFacts, gone: Sequence[MemberStatus], waits: str
) -> tuple[list[Phrase], str]:
    if status.view == "none":
        return [Phrase("This node is starting")], waits or "It has not begun a course yet."
    if status.turnover is not None and waits:
        return [Phrase("Waiting for more nodes")], waits
    if not gone:
        following = "next" if status.round or status.view == "client" or facts.rotates else "first"
        return [Phrase(f"Waiting for the {following} round")], "This node is ready."
    if status.view == "client":
        return [Phrase("Waiting for "), *_names(gone, "")], "This node has no link to its server yet."
    everybody = counted(len(facts.partners), "neighbour" if status.view == "gossip" else "node")
    detail = f"Not here yet: {listed([member.name for member in gone], 6)}."
    if status.round:
        detail += f" The run continues after round {status.round}."
    return [Phrase(f"Waiting for {len(gone):,} of {everybody}")], detail


def _going(status: NodeStatus, facts: CourseFacts) -> str:
    """The current round. A node that is not asked in every round knows only the latest of its own."""
    sampled = status.view == "client" and (facts.shape.settings.fraction < 1 or not facts.in_step)
    if (sampled and _between_rounds(status)) or (facts.rotates and not status.simulated):
        return f"Last asked in round {round_of(status.round, status.rounds)}. "
    pauses = facts.shape.settings.round_seconds and status.view != "client" and _between_rounds(status)
    state = "is over, and the next is not yet due" if pauses else "is going on"
    return f"Round {round_of(status.round, status.rounds)} {state}. "


def _between_rounds(status: NodeStatus) -> bool:
    return (status.last_round_ended or 0) >= (status.round_started or 0)


def _names(gone: Sequence[MemberStatus], many: str) -> list[Phrase]:
    if len(gone) > _NAMED:
        return [Phrase(many)]
    return [part for member in gone for part in (Phrase(" and "), Phrase(short(member.name), urgent=True))][1:]


def _presence(status: NodeStatus, facts: CourseFacts, gone: Sequence[MemberStatus]) -> list[Phrase]:
    count = len(facts.partners)
    if status.view == "client":
        return [Phrase(status.round_text)]
    if gone:
        return [*_names(gone, f"{len(gone):,} of {count:,}"), Phrase(f" {_are(len(gone))} missing.")]
    if late := [member for member in status.members if member.slow]:
        return [*_names(late, counted(len(late), "node")), Phrase(f" {_are(len(late))} late.")]
    if facts.is_open:
        partners = counted(count, "neighbour" if status.view == "gossip" else "client")
        return [Phrase(f"{partners} {_are(count)} here.") if count else Phrase("This node is alone.", urgent=True)]
    if status.view == "gossip":
        few = {1: "The neighbour is here.", 2: "Both neighbours are here."}
        return [Phrase(few.get(count, f"All {count:,} neighbours are here."))]
    if any(member.distance > 1 for member in status.members):
        return [Phrase("All edge servers are here.")]
    if any(member.link == "none" for member in status.members) or len(status.members) < len(facts.below):
        return [Phrase(f"{status.expected:,} of {count:,} {_are(status.expected)} asked.")]  # the others sleep
    return [Phrase("All nodes are connected.")]


def _progress(status: NodeStatus, facts: CourseFacts, gone: Sequence[MemberStatus]) -> str:
    what = "this node finishes" if status.view == "gossip" else "the run ends"
    outlook = "" if status.ends is None else f" At this pace {what} at about {clock(status.ends)}."
    if status.view == "client":
        return f"The server is connected.{outlook}"
    if facts.rotates:
        return f"Only a few nodes work in each round.{outlook}"
    coming = sum(member.state in ("training", "sending") for member in status.members)
    if gone and status.needed is not None and status.here + coming >= status.needed:
        outlook = f" {status.needed:,} {_are(status.needed)} enough, so the run goes on."
    if trained := _trained_words(status, facts):
        return f"{trained}{outlook}"
    have, since = "has" if status.here == 1 else "have", clock(status.round_started or status.time)
    return f"{status.here:,} of {counted(status.expected, facts.noun)} {have} come in since {since}.{outlook}"


def _trained_words(status: NodeStatus, facts: CourseFacts) -> str:
    """Under masks, no update comes in until all have trained, so a count of updates would hide the progress."""
    trained = sum(member.state == "sending" for member in status.members)
    training = [member.name for member in status.members if member.state == "training"]
    if status.here or not (facts.shape.settings.has_secure_sums and trained):
        return ""
    have = "has" if trained == 1 else "have"
    progress = f"{trained:,} of {status.expected:,} {have} trained"
    return f"{progress}; the masked sum waits for {listed(training)}." if training else f"{progress}."


def _need(status: NodeStatus, facts: CourseFacts) -> str:
    round = f"Round {round_of(status.round, status.rounds)}"
    if status.coordinator is not None and status.coordinator.link == "none":
        return f"{round} was the last that this node heard of. It goes on by itself when it has a server again."
    if status.view == "gossip" and _between_rounds(status):
        return f"{round} is over. This node runs no rounds alone."
    if status.view == "gossip":
        return f"{round} has {status.here:,} of {counted(status.expected, 'model')}. It waits for the rest."
    if status.needed is None or _between_rounds(status):
        return f"{round} is over. The next one begins when enough nodes are back."
    has = f"{round} has {counted(status.here, facts.noun)} and needs {status.needed:,}"
    if (lacking := max(1, facts.shape.settings.min_clients) - status.here) > 0:
        return f"{has}. It cannot go on before {counted(lacking, 'node')} {_are(lacking)} back."
    return f"{has}. It waits up to {facts.shape.settings.rejoin_seconds:g} s for a node that is cut off."


def _round_text(status: NodeStatus, facts: CourseFacts) -> str:
    if own := next((member for member in status.members if member.own), None):
        return f"This node {_DOING[own.state]}."
    if trained := _trained_words(status, facts):
        return trained
    parts = [f"{status.here:,} of {counted(status.expected, facts.noun)} {_are(status.here)} here"]
    for state in ("sending", "training", "missing"):
        if names := [member.name for member in status.members if member.state == state]:
            parts.append(f"{listed(names)} {_are(len(names))} {state}")
    return f"{'; '.join(parts)}."


def _is_pooled(facts: CourseFacts) -> bool:
    """Whether the curve is one of the numbers that a script has pooled."""
    return facts.shape.model_name == OWN_MODEL and facts.shape.settings.never_evaluates


def _metric_name(metric: str) -> str:
    return metric.removeprefix("client_").replace("train_", "training ")


def _curve_title(status: NodeStatus, facts: CourseFacts) -> str:
    name = metric_title(_metric_name(status.metric))
    if facts.measures_here:
        is_common = status.metric != "train_loss" and not facts.shape.has_personal_models
        return f"{name}{' of the global model' * is_common} on this peer's own data"
    if _is_pooled(facts):
        return name
    if status.view == "gossip" and not facts.rotates:
        return f"{name} of this node's own model"
    if status.view == "client":
        return f"{name} on this node's own examples"
    if status.curve and status.curve[-1].low is not None:
        return f"{name}, from the worst to the best served tenth"
    owners = "peers" if status.peers else "clients"
    return f"{name} on the {owners}' examples" if "_" in status.metric else f"{name} on the test examples"


def _curve_note(status: NodeStatus, facts: CourseFacts) -> str:
    where, every = facts.shape.settings.evaluate, facts.shape.settings.evaluate_every
    is_unmeasured = where == "none" or (facts.above is not None and where == "server")
    if (is_unmeasured and not facts.measures_here) or status.round > every + 1:
        return "This node has measured nothing"
    return f"The first value comes after round {min(every, facts.rounds or every)}"


def _are(count: int) -> str:
    return "is" if count == 1 else "are"
