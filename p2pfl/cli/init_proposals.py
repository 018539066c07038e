"""The settings that `p2pfl init` proposes for the user's data and algorithm, each with its reason."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.cli.init_options import ENCODER, InitOptions
from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE, DEFAULT_ALGORITHM, entry_of
from p2pfl.course.config import from_mapping, with_settings
from p2pfl.course.kinds import kind_of_algorithm
from p2pfl.course.private_users import FACTORIZATION
from p2pfl.course.shape import CourseShape
from p2pfl.data.specs import DataSpec, is_of_hub, is_table, names_function
from p2pfl.data.table_readers.decision import Decision
from p2pfl.errors import ConfigError, require
from p2pfl.privacy.policy import MIN_ROWS
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.privacy_names import CONSISTENT
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = [
    "ALL_TRAIN",
    "ELECTED",
    "ENDLESS",
    "MASKED",
    "PLAIN",
    "SITES",
    "TREES",
    "WAIT_FOR_ALL",
    "WITH_NOISE",
    "Settings",
    "name_of",
    "proposals",
    "tables_of",
    "with_given",
]

SITES = 3
_OF_SITES = (
    Decision("course.server_trains", True, "The host that starts the course trains on its own rows, too."),
    Decision("partition.scheme", "own", "Each site has its own file. A simulation divides a single file among them."),
)
_CLIPPED = Decision("train.clip", 5.0, "Limits each step, so that a few extreme cells cannot ruin the model.")
_OF_TABLES = (
    Decision("data.standardise", True, "All sites scale numbers by their pooled mean and deviation."),
    Decision("course.rounds", 100, "Many short rounds suit sites whose rows differ."),
    Decision("metrics.pooled", True, "At the end, the sites measure the model together, on rows that they held out."),
    Decision("train.steps", 10, "Batches in each round, however many rows a site has."),
    Decision("train.lr", 0.05, "The learning rate. Lower it if the loss jumps."),
    _CLIPPED,
)
_OF_TEXTS = (
    Decision("model.name", "text-classifier", "A pretrained encoder. Only small adapters and a last layer train."),
    Decision("data.missing", "fill", "An empty text stays empty, and a row without a label is left out."),
    Decision("course.rounds", 10, "A pretrained model needs few rounds."),
    Decision("metrics.pooled", True, "At the end, the sites measure the model together, on rows that they held out."),
    Decision("train.steps", 10, "Batches in each round, however many rows a site has."),
    Decision("train.batch_size", 16, "Small batches keep a round short without a GPU."),
    Decision("train.optimizer", "AdamW", "The usual optimizer for transformers."),
    Decision("train.lr", 0.003, "The learning rate. Lower it if the loss jumps."),
)
_OF_PLAIN_TEXT = Decision("model.name", "transformer", "A small model that predicts the next byte of the text.")
_OF_RATINGS = (
    Decision("model.name", FACTORIZATION, "Learns a vector for each user and each item."),
    Decision("metrics.pooled", True, "At the end, the sites measure the model together, on rows that they held out."),
)
_LOCAL = Decision("privacy.mode", "ldp", "Each site adds its own noise, so it need not trust the others.")
_SHARED = Decision("privacy.mode", "ddp", "Each site adds a share of the noise, inside the masked sum.")
_OF_ROWS = Decision("privacy.unit", "example", "Epsilon protects each row. If a person has several, set data.person.")
_OF_PERSONS = Decision("privacy.unit", "example", "Epsilon protects each person of data.person, with all their rows.")
_OF_NOISE = (
    Decision("privacy.clip", 1.0, "The largest norm of the gradient of one row, or of one person."),
    Decision("course.rounds", 20, "The noise of a step grows with the number of all steps, so there are few."),
    Decision("train.steps", 10, "Batches in each round, however many rows a site has."),
    Decision("train.batch_size", 256, "Large batches have less noise for each row. A smaller site takes all its rows."),
    Decision("train.lr", 0.5, "The learning rate. Lower it if the loss jumps."),
)
WITH_NOISE = tuple(name for name, entry in CATALOGUE.items() if entry.noisy)  # of the methods on tables
WAIT_FOR_ALL = "sums wait for every site: if one is down, the others go on once it is started again"
_PEERS = Decision(
    "topology.family", "full", f"There is no server: each site adds the sums itself.\nExact {WAIT_FOR_ALL}."
)
ELECTED = Decision(
    "course.coordinator", "elect", "One peer, the leader, coordinates the rounds. If it dies, the others elect another."
)
ALL_TRAIN = Decision("course.server_trains", True, "Every peer trains, also the one that starts the course.")
MASKED = Decision(
    "course.privacy",
    CONSISTENT,
    "Secure aggregation: peers see only the sum of all updates. A sum needs three peers, so with four, one may fail.",
)
_UNMEASURED = Decision("course.evaluate", "none", "No peer tells the others its own metrics in each round.")
_LINEAR = Decision("model.name", "logistic", "A linear model. Each weight gets noise, so few of them learn best.")
_FILLED = Decision("data.missing", "fill", 'Empty cells get the middle of their range; "drop" would leave rows out.')
_POOLING = ("data.standardise", "metrics.pooled")  # proposals that a course with noise cannot use
TREES = "For a table, boosted trees usually predict better; p2pfl init --algorithm boost writes their course."
PLAIN = Decision("course.privacy", "plain", "Masks need three sites. So whoever adds sees the sums of each site.")
_FINISH = Decision("course.finish", "agree", "After the last round, all nodes take the mean of their models.")
_OF_OPEN = (
    Decision("topology.open", True, "Nodes may join and leave at any time, so n is no limit."),
    Decision("topology.least", 2, "The course begins with so many nodes, and they prepare the data."),
)
_SOON_OVER = (
    "On small data, all rounds may be over within seconds, before anybody joins late. Then pace them with\n"
    "course.round_seconds, or write a course with course.endless: p2pfl init --open --endless."
)
_MANAGERS = (
    "Only the node that starts the course can invite and remove sites. If it may leave for good, name others now:\n"
    'managers = ["what `p2pfl id` prints there"]'
)
ENDLESS = Decision("course.endless", True, "Train until the nodes are stopped, and read new data as they arrive.")
_PACED = Decision("course.round_seconds", 5.0, "Begin a round at most this often, so that the nodes rest in between.")
_NEED_AN_END = ("course.rounds", "course.finish", "metrics.pooled")
Settings = dict[str, Decision]
"""By the name of the setting, such as data.drop."""


def proposals(options: InitOptions) -> Settings:
    """The settings that the user has given, and proposals for the others. Raises ConfigError."""
    settings = _of_data_and_algorithm(options)
    if options.epsilon is not None:
        settings = _with_noise(settings, options)
    if "train.epochs" in options.settings:  # steps would take their place
        settings.pop("train.steps", None)
    model = settings.get("model.name")
    if model is not None and options.settings.get(model.field, model.value) != model.value:
        settings.pop("model.parameters", None)  # those of the proposed model
    return with_given(settings, options)


def with_given(settings: Settings, options: InitOptions) -> Settings:
    """Replace proposals by the user's settings. These have no reason, so they are never left out."""
    return settings | {name: Decision(name, value, "") for name, value in options.settings.items()}


def tables_of(settings: Settings) -> dict[str, dict[str, Any]]:
    """The settings as the nested tables of a course."""
    return with_settings({}, {each.field: each.value for each in settings.values()})


def _of_data_and_algorithm(options: InitOptions) -> Settings:
    """The user's settings of [data], and those that suit the data and the algorithm."""
    files, given = list(options.data), options.data_settings
    for name in files:
        there = Path(name).exists() or names_function(name) or is_of_hub(name)
        require(there, f"--data is {name}, which does not exist; give the path of your table or folder")
    require(bool(files) or "label" not in given, "--label is for a table of yours; name it with --data")
    vertical = f"--algorithm is {options.algorithm}, whose parties have different columns, which one table cannot show"
    require(
        entry_of(options.algorithm).kind != "vertical", f"{vertical}; start from the file in docs/how-to/vertical.md"
    )
    algorithm = from_mapping({"course": {"name": options.algorithm}}, check=False).course
    trains = kind_of_algorithm(ALGORITHMS[options.algorithm]).trains
    if options.epsilon is not None:
        require(0 < options.epsilon < math.inf, f"--epsilon is {options.epsilon:g}; give a number above 0, such as 3")
        others = f"--epsilon does not work with {options.algorithm}; choose a network, or {', '.join(WITH_NOISE)}"
        require(trains or options.algorithm in WITH_NOISE, others)
    chosen = {"course.name": options.algorithm} | {f"data.{name}": value for name, value in given.items()}
    settings = {name: Decision(name, value, "") for name, value in chosen.items()}
    proposed = [Decision("partition.scheme", "dirichlet", "Clients get different mixes of the classes.")]
    if files:
        settings["data.source"] = Decision("data.source", files[0], "The data of this host. Others name their own.")
        proposed = [*_OF_SITES, *_of_table(Path(files[0]), given, options)]
    known = {f"course.{each.name}" for each in fields(algorithm)}
    are_few = (options.nodes or (len(files) if len(files) > 1 else SITES)) < FEWEST_MASKED
    if not trains:
        require(bool(files), f"--algorithm is {options.algorithm}, which works on tables; name yours with --data")
        if are_few:
            proposed.append(PLAIN)
        proposed = [_PEERS if options.peers and each.field == "course.server_trains" else each for each in proposed]
    elif options.peers and ELECTED.field in known:
        proposed += _of_peers(options, CommonSettings(algorithm), are_few=are_few)
    proposed += [name_of(options, of_table=_CLIPPED in proposed), _FINISH]
    settings |= {each.field: each for each in proposed if each.field in known or not each.field.startswith("course.")}
    if options.endless:
        settings = {name: each for name, each in settings.items() if name not in _NEED_AN_END}
        settings |= {each.field: each for each in (ENDLESS, _PACED)}
    if options.open:
        settings = _opened(settings, options.nodes)
    if len(files) > 1:
        settings["data.files"] = Decision("data.files", files, "The file of each site, for a simulation.")
    return settings


def _of_peers(options: InitOptions, algorithm: CommonSettings, *, are_few: bool) -> list[Decision]:
    """The settings of a training among peers. `are_few`: whether they are too few for masks."""
    if are_few and not options.open:
        return [ELECTED, ALL_TRAIN, PLAIN]
    proposed = [ELECTED, ALL_TRAIN, MASKED]
    hides_metrics = options.open or options.epsilon is not None
    if hides_metrics and algorithm.evaluate in ("clients", "both"):
        proposed.append(_UNMEASURED)
    return proposed


def name_of(options: InitOptions, *, of_table: bool) -> Decision:
    """The algorithm, with a word on trees if the default trains a network on a table."""
    suggests_trees = of_table and options.algorithm == DEFAULT_ALGORITHM
    return Decision("course.name", options.algorithm, TREES if suggests_trees else "")


def _with_noise(settings: Settings, options: InitOptions) -> Settings:
    """The settings of a course with DP-SGD, or with noise in the sums of a method on tables."""
    epsilon, name, is_of_table = options.epsilon, options.algorithm, "train.steps" in settings
    kept = {field: each for field, each in settings.items() if not (field in _POOLING and each.reason)}
    spec = CourseShape(tables_of(kept)).data
    in_sums = kind_of_algorithm(ALGORITHMS[name]).answers_questions
    if in_sums:
        is_plain = PLAIN.field in kept or options.settings.get(PLAIN.field) == PLAIN.value
        proposed = [_LOCAL if is_plain else _SHARED]
    else:
        proposed = [Decision("course.name", name, ""), _LOCAL, *_OF_NOISE]
        proposed += [_LINEAR] * (is_of_table or "data.source" not in kept)
    proposed.append(_OF_PERSONS if spec.person else _OF_ROWS)
    proposed.append(Decision("privacy.epsilon", epsilon, "For the whole run. Further runs on these rows add to it."))
    if is_of_table or in_sums:
        from p2pfl.data.table_readers.public_values import public_values  # noqa: PLC0415 - loads polars

        reading = spec if entry_of(name).has_label else replace(spec, label="")
        for each in public_values(
            Path(spec.source), reading, MIN_ROWS, clips=in_sums, counts_flags=entry_of(name).result == "summary"
        ):
            before = kept["data.drop"].reason if each.field == "drop" and "data.drop" in kept else ""
            proposed.append(Decision(f"data.{each.field}", each.value, f"{before}\n{each.reason}"))
    if is_of_table:
        proposed += [replace(_OF_NOISE[-1], value=0.1)] * (spec.task == "regression")
        if "missing" not in options.data_settings:
            ranged = any(each.field == "data.ranges" for each in proposed)
            proposed.append(
                _FILLED if ranged else Decision("data.missing", "drop", "Rows with empty cells are left out.")
            )
    return kept | {each.field: each for each in proposed}


def _opened(settings: Settings, nodes: int | None) -> Settings:
    """The settings of an open course. In gossip no node knows all sites, so they pool no metrics."""
    traits = ALGORITHMS[settings["course.name"].value].traits
    is_gossip = traits is not None and not traits.server
    switch, least = _OF_OPEN
    if MASKED in settings.values():
        least = replace(least, value=nodes or FEWEST_MASKED)
    elif not is_gossip:  # enough for the masks that hosts take by default
        least = replace(least, value=nodes or FEWEST_MASKED + (ALL_TRAIN.field not in settings))
    if ENDLESS.field not in settings:
        switch = replace(switch, reason=f"{switch.reason}\n{_SOON_OVER}")
    if is_gossip or ELECTED.field in settings:
        switch = replace(switch, reason=f"{_MANAGERS}\n{switch.reason}")
    kept = {name: each for name, each in settings.items() if not (is_gossip and name == "metrics.pooled")}
    return kept | {switch.field: switch, least.field: least}


def _of_images(folder: Path, spec: DataSpec) -> Sequence[Decision]:
    """Black and white, for a folder of images that use little of their type's range."""
    from p2pfl.data.arrays.images import fitting_range  # noqa: PLC0415 - loads torch
    from p2pfl.data.sources import is_image_folder  # noqa: PLC0415 - the same

    if spec.task == "language" or not is_image_folder(spec) or not (ends := fitting_range(folder, spec)):
        return ()
    return [Decision("data.image_range", list(ends), "Black and white, from your images. All sites use them.")]


def _of_table(path: Path, given: Mapping[str, Any], options: InitOptions) -> Sequence[Decision]:
    """The settings for a table of features. Those of the user stay, but may get further columns and texts."""
    spec = msgspec.convert({**given, "source": str(path)}, DataSpec)
    if spec.is_plain_text:
        return [_OF_PLAIN_TEXT]
    if not path.exists() or (spec.task == "language" and not spec.text):
        return ()
    from p2pfl.data.table_readers.ratings import find_ratings  # noqa: PLC0415 - loads polars
    from p2pfl.data.table_readers.survey import survey  # noqa: PLC0415 - the same

    algorithm, least = options.algorithm, 0 if options.epsilon is None else MIN_ROWS
    trains = kind_of_algorithm(ALGORITHMS[algorithm]).trains
    if find_ratings(path, spec):
        return _OF_RATINGS if trains else ()
    if path.is_dir():
        return _of_images(path, spec)
    if not (path.is_file() and is_table(path)):
        return ()
    entry = entry_of(algorithm)
    labelled = entry.has_label and (trains or ":" not in algorithm)
    label = given.get("label", "") or ("" if labelled else None)
    binary, features = bool(least) and entry.result == "coefficients", entry.result not in ("curves", "summary")
    found = survey(path, spec, label=label, min_rows=least, binary=binary, features=features)
    decisions = [each if "." in each.field else replace(each, field=f"data.{each.field}") for each in found]
    text = next((each.value for each in found if each.field == "text"), "")
    if text and (least or not trains):
        whose = "a course of --epsilon" if trains else algorithm
        only = f"{path} has nothing to learn from but the free text in column {text!r}, which {whose} cannot use"
        raise ConfigError(f"{only}; run p2pfl init without --algorithm and --epsilon, which sets data.text")
    if (text or spec.text) and spec.task != "language" and trains and not least:
        encoder = spec.tokenizer or ENCODER
        reason = "A model of the Hugging Face hub, which each host downloads once. The default is for English."
        decisions += [Decision("data.tokenizer", encoder, reason), *_OF_TEXTS]
        decisions.append(Decision("model.parameters", {"pretrained": encoder}, "The same as data.tokenizer."))
    decisions += () if not trains or spec.text_column or text else _OF_TABLES
    fixed = {f"data.{name}" for name in given} - {"data.drop", "data.categories", "data.missing_values"}
    fixed |= {"data.timeline", "data.test_from", "data.calendar"} if not trains and entry.result != "trees" else set()
    fixed |= set() if trains else {"data.missing"}
    return [each for each in decisions if each.field not in fixed]
