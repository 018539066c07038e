"""The rows of the compatibility table for settings that would have no effect, or not the promised one.

They stop only a new course file, and never a stored run or a peer's course, whose user could not correct them.
"""

from collections.abc import Mapping

from p2pfl.aggregators.rules import rules_where
from p2pfl.rounds.requirement import SET, UNSET, USUAL, Requirement, Values, including, only

__all__ = ["HARMLESS", "MISLEADING"]


def _idle(names: str, when: Mapping[str, Values], why: str, unless: Mapping[str, Values] | None = None) -> Requirement:
    return Requirement(when, dict.fromkeys(names.split(), USUAL), why, unless)


def _only_with(names: str, field: str, *values: str) -> Requirement:
    """Settings that only these values of a field use. The user's own code, which has a colon, may use any."""
    wanted = only(*values).text
    others = Values(lambda value: value not in values and ":" not in value, f"not {wanted}")
    return _idle(names, {field: others}, f"{field} is not {wanted}")


def _without(names: str, field: str) -> Requirement:
    return _idle(names, {field: UNSET}, f"{field} is not set")


_TABLES, _TRAINS = {"algorithm.of_tables": SET}, {"algorithm.of_tables": UNSET}
_ALL_DRAWN = {"course.fraction": only(1), "algorithm.rounds": SET}
_OWN_SAMPLER = {"course.sampler": Values(lambda sampler: ":" in sampler, "your own")}
_COLUMNS = {
    "data.source": Values(lambda source: source.endswith((".csv", ".tsv", ".parquet")), "a table"),
    "model.name": only("mlp", "logistic"),
    **dict.fromkeys(("data.tokenizer", "data.smiles", "data.public"), UNSET),
}
_OF_TRAINING = (
    "train model nodes metrics devices data.negatives data.live data.collate data.train_per_class data.min_group "
    "data.test_share partition.holdout partition.consistent partition.edges partition.overlap"
)

MISLEADING = (
    _idle("course.secagg", {"course.privacy": only("plain")}, "course.privacy is 'plain', which hides no update"),
    _only_with("privacy.correlated", "privacy.mode", "decor"),
    _idle("privacy.colluders", _TRAINS, "privacy.mode is not 'decor'", {"privacy.mode": only("decor")}),
    _idle("privacy.colluders", _TABLES, "privacy.mode is not 'ddp'", {"privacy.mode": only("ddp")}),
    _only_with("course.robust.radius", "course.robust.rule", *rules_where(lambda rule: rule.radius)),
    _idle(
        "course.robust.before",
        {"course.robust.rule": only(*rules_where(lambda rule: rule.by_distance))},
        "course.robust.rule uses only the distances to the node's own model",
    ),
    # A user's rule has no row, so its function is examined. That imports it, which reading a course must not do.
    _idle(
        "course.robust.radius",
        {"course.robust.radius": SET, "course.robust.rule": Values(lambda rule: ":" in rule, "your own")},
        "the function of course.robust.rule has no parameter named radius",
        {"course.robust.own.names": including("radius")},
    ),
    Requirement(
        {"compress.up.select": only("top-k", "random-k"), "algorithm.server": SET},
        {"course.robust.rule": Values(lambda rule: ":" not in rule, "one like 'multi-krum'")},
        "most clients would leave out each entry, and in a trial your rule made such entries zero",
        {"course.robust.takes_sparse": SET},
    ),
    _only_with("data.files", "partition.scheme", "own"),
    _idle("train.proximal train.repeat train.follow", {"course.name": only("pfedme")}, "course.name is 'pfedme'"),
)
"""Settings that promise a protection, data or a training that the run would not have. A new run is refused."""

HARMLESS = (
    _idle("course.over_selection", _ALL_DRAWN, "course.fraction is 1"),
    _idle("course.sampler", {**_ALL_DRAWN, "course.coordinator": only("fixed")}, "course.fraction is 1", _OWN_SAMPLER),
    _only_with("course.favour", "course.sampler", "responsiveness"),
    _only_with("course.candidates", "course.sampler", "power-of-choice"),
    _only_with("course.groups", "course.sampler", "grouped"),
    _idle("course.grace_seconds", {"course.quorum": only(1), "course.over_selection": UNSET}, "course.quorum is 1"),
    _without("course.finetune_lr", "course.finetune_epochs"),
    _only_with("course.discount_a", "course.discount", "polynomial", "hinge"),
    _only_with("course.discount_b", "course.discount", "hinge"),
    _only_with("course.capacity", "course.account", "simple", "generalized", "randomized"),
    _only_with("course.reactivity", "course.account", "generalized", "randomized"),
    _idle(
        "course.retain course.gain course.history",
        {"course.fragments": only(1), "compress": UNSET},
        "nodes stream only with course.fragments or [compress]",
    ),
    _only_with("course.finish_seconds", "course.finish", "agree"),
    _idle("course.pull course.personal_epochs", {"course.personal": only("none")}, "course.personal is 'none'"),
    _idle("topology.degree", {"algorithm.server": SET}, "only nodes in gossip choose their links"),
    _idle("data.window data.image_size data.colour data.image_range data.hops", _COLUMNS, "the data are a table"),
    _idle("data.min_group", {**_COLUMNS, "data.group": UNSET}, "data.group is not set"),
    _only_with("data.temperature", "data.task", "contrastive"),
    _idle("data.time", _TRAINS, "this is no survival analysis"),
    _only_with("partition.alpha", "partition.scheme", "dirichlet"),
    _only_with("partition.classes_per_client", "partition.scheme", "classes"),
    _only_with("partition.examples_per_client", "partition.scheme", "bootstrap"),
    _only_with("partition.sigma", "partition.scheme", "lognormal"),
    _only_with("partition.exponent", "partition.scheme", "power"),
    _without("partition.shift", "partition.shift_strength"),
    _idle("model.parameters.hidden", {"model.hidden": SET}, "model.hidden replaces it"),
    _only_with("train.schedule_rounds train.schedule_factor", "train.schedule", "step", "cosine"),
    _idle("metrics.groups", {"nodes": UNSET}, "metrics.clients lacks groups", {"metrics.clients": including("groups")}),
    *(
        _only_with(f"compress.{way}.{name}", f"compress.{way}.{field}", *values)
        for way in ("up", "down")
        for name, field, *values in (
            ("fraction", "select", "top-k", "random-k"),
            ("rank", "select", "low-rank"),
            ("bits", "values", "uniform", "qsgd", "codebook"),
            ("bucket", "values", "uniform", "qsgd", "codebook", "sign"),
        )
    ),
    _idle("compress.up.feedback compress.up.memory", {"compress.up.lossless": SET}, "updates are sent without loss"),
    _without("devices.straggler_factor", "devices.stragglers"),
    _without("availability.day_swing", "availability.offline_seconds"),
    _without("availability.start_hour", "availability.day_swing"),
    _idle(_OF_TRAINING, _TABLES, "a method on tables only adds up sums"),
    _idle("data.standardise", {**_TABLES, "data.standardise": only(True)}, "the method scales the columns itself"),
    _idle("data.ranges", {**_TABLES, "privacy": UNSET}, "a method on tables needs bounds only for noise"),
    _without("data.ranges", "course.column_epsilon"),
    _idle("data.test_from", _TABLES, "this method holds out no rows", {"course.holdout": SET}),
)
"""Settings that are left over when one file serves several runs, as with `--partition.scheme iid`. They get a note."""
