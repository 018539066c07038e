"""The contents of a simulation's report.json."""

from dataclasses import asdict

import orjson

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup
from p2pfl.course.config import course_hash
from p2pfl.course.run_files import COMMON_MODEL
from p2pfl.course.runs.method_results import result_entries
from p2pfl.course.runs.over_seeds import kept_by
from p2pfl.course.simulation.notes import failure_lines
from p2pfl.course.simulation.run import Outcome
from p2pfl.sim.report import seconds_to_accuracy
from p2pfl.sums.vectors import vector_hash

__all__ = ["report_entries", "savings"]

_FLOAT_BYTES = 4


def report_entries(setup: Setup, outcome: Outcome, seconds: float) -> dict[str, object]:
    """Collect the metrics of a whole run. `seconds`: its duration in real time."""
    goal = setup.config.shape.goal
    name, result = setup.config.course.name, outcome.result.encode()
    failures = failure_lines(outcome)
    leader = outcome.end.roles[0][0] if setup.parts else {}
    return {
        "course": course_hash(setup.config),
        "tier": str(setup.tier),
        **(result_entries(name, result) if result else _hash_entries(outcome)),
        "rounds": len(outcome.rounds),
        "ended": outcome.reason,
        **({"warning": outcome.warning} if outcome.warning else {}),
        **({"divergence": outcome.divergence} if outcome.divergence else {}),
        **({"failure": failures[0].removeprefix("FAILED: ")} if failures and not outcome.divergence else {}),
        "metrics": outcome.rounds[-1].metrics if outcome.rounds else {},
        **({"kept_round": outcome.kept.round} if kept_by(setup.config.shape) and outcome.kept else {}),
        "seconds_to_accuracy": seconds_to_accuracy(outcome.rounds, goal.target_accuracy, goal),
        "bytes": outcome.bytes,
        "down_bytes": outcome.down_bytes,
        "up_bytes": outcome.up_bytes,
        "train_flops": outcome.train_flops,
        **({} if result else savings(setup, sum(done.participants for done in outcome.rounds))),
        "packets": outcome.packets,
        "virtual_seconds": outcome.virtual_seconds,
        "seconds": seconds,
        "trace": outcome.trace,
        **({} if outcome.balance is None else outcome.balance.entries()),
        **({"importance": orjson.loads(str(leader["importance"]))} if "importance" in leader else {}),
        **(_model_entries(setup) if setup.kind.trains else {}),
        **setup.record.entries(),
        **({} if (privacy := setup.report()) is None else {"privacy": asdict(privacy)}),
    }


def _hash_entries(outcome: Outcome) -> dict[str, object]:
    found: dict[str, object] = {"model_hash": vector_hash(outcome.params.numpy())} if len(outcome.params) else {}
    return found | ({COMMON_MODEL: False} if outcome.are_models_apart else {})


def _model_entries(setup: Setup) -> dict[str, object]:
    from p2pfl.course.building.report_entries import hash_entries, scaling_entries  # noqa: PLC0415 - loads torch

    return scaling_entries(setup) | hash_entries(setup)


def savings(setup: Setup, updates: int) -> dict[str, float]:
    """Compute the compression ratios and, with a server, the bytes saved in so many `updates`.

    For each update, this counts the update itself and the model that its client received. Models sent to clients that
    returned no update are not counted. The further savings of entropy coding are counted at all receivers, since the
    run was started or resumed.
    """
    from p2pfl.rounds.gossip.strategy import Stepping  # noqa: PLC0415 - loads torch

    if setup.config.compress.plain and not any(issubclass(role, Stepping) for role in setup.algorithm.roles):
        return {}
    from p2pfl.rounds.server.server import Server  # noqa: PLC0415 - most courses need only one engine
    from p2pfl.rounds.streaming.streamer import Streamer  # noqa: PLC0415 - the same

    tally = setup.tally
    entropy: dict[str, float] = {}
    if tally.came:
        entropy = {"entropy_ratio": tally.whole / tally.came, "entropy_bytes_saved": tally.whole - tally.came}
    role = setup.roles(0, Inline())[0]
    if isinstance(role, Stepping | Streamer):
        ratio = _FLOAT_BYTES * setup.at(0).model.layout.numel / role.parts.nbytes
        return {"ratio": ratio, **entropy} if ratio > 1 else {}
    assert isinstance(role, Server), "only these kinds of algorithms compress"
    down, up = role.strategy.down, role.strategy.up
    saved = sum(_FLOAT_BYTES * parts.numel - parts.nbytes for parts in (down, up))
    down_ratio, up_ratio = (_FLOAT_BYTES * parts.numel / parts.nbytes for parts in (down, up))
    return {"down_ratio": down_ratio, "up_ratio": up_ratio, "bytes_saved": updates * saved, **entropy}
