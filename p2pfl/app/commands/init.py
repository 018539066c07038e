"""The command `p2pfl init`, which writes a course file that fits the user's data."""

from __future__ import annotations

import math
import os
import shlex
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Annotated, Any

import msgspec

from p2pfl.app.commands.main import loading
from p2pfl.app.course.build import Setup, prepare
from p2pfl.app.course.building.notes import data_notes
from p2pfl.app.course.catalogue import ALGORITHMS, CATALOGUE, DEFAULT_ALGORITHM, entry_of
from p2pfl.app.course.config import Config, from_mapping, to_mapping, with_settings
from p2pfl.app.course.kinds import kind_of_algorithm
from p2pfl.app.course.shape import CourseShape
from p2pfl.app.site.exposure import method_exposure
from p2pfl.app.site.policy_file import policy_template
from p2pfl.app.site.rules import drowning
from p2pfl.app.site.terms import Terms
from p2pfl.app.terminal.help import HelpPage
from p2pfl.app.terminal.options import Positional, Repeated, with_values
from p2pfl.app.terminal.parser import given_options
from p2pfl.data.specs import DataSpec, is_table, names_function
from p2pfl.data.tables.decision import Decision
from p2pfl.errors import ConfigError, CourseError, LabelsNotClasses, require
from p2pfl.privacy.policy import MIN_ROWS
from p2pfl.privacy.policy_reader import POLICY
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.secure_settings import CONSISTENT
from p2pfl.sums.protocols.exact import MIN_MASKED
from p2pfl.text import one_line
from p2pfl.topology.file import toml_value

__all__ = ["init_command"]

_TABLES = ("course", "topology", "data", "partition", "model", "train", "privacy", "metrics")
_HELP = HelpPage("data.source data.label data.time algorithm nodes open endless peers epsilon policy")
_OPTIONAL = ("course.", "train.", "metrics.")  # tables whose proposals an algorithm may refuse
_SITES = 3
_PATIENCE_SECONDS = 5
_FEW_ROWS = 2000  # of all sites
_REGRESSION_DECAY = 24  # for one row
_MEASURED = 3 * MIN_ROWS  # rows or persons that a site should hold out
# Guesses that the user should see at once
_TOLD = (
    "course.privacy", "data.label", "data.task", "data.text", "data.tokenizer", "data.person", "data.timeline",
    "data.drop", "data.missing_values", "data.image_range",
)  # fmt: skip
_OF_SITES = (
    Decision("course.server_trains", True, "The hub trains on its own rows, too."),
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
_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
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
_WITH_NOISE = tuple(name for name, entry in CATALOGUE.items() if entry.noisy)  # of the methods on tables
_WAIT_FOR_ALL = "sums wait for every site: if one is down, the others go on once it is started again"
_PEERS = Decision(
    "topology.family", "full", f"There is no server: each site adds the sums itself.\nExact {_WAIT_FOR_ALL}."
)
_ELECTED = Decision("course.coordinator", "elect", "There is no server. If the leader dies, the peers elect another.")
_ALL_TRAIN = Decision("course.server_trains", True, "Every peer trains, also the one that starts the course.")
_MASKED = Decision(
    "course.privacy",
    CONSISTENT,
    "Peers see only the sum of all updates. A sum needs three peers, so it takes four to outlast a death.",
)
_UNMEASURED = Decision("course.evaluate", "none", "No peer tells the others its own metrics in each round.")
_LINEAR = Decision("model.name", "logistic", "A linear model. Each weight gets noise, so few of them learn best.")
_FILLED = Decision("data.missing", "fill", 'Empty cells get the middle of their range; "drop" would leave rows out.')
_POOLING = ("data.standardise", "metrics.pooled")  # proposals that a course with noise cannot use
_PUBLIC = ("data.ranges", "data.categories", "data.labels", "data.test_from", "data.image_range")
_TREES = "For a table, boosted trees usually predict better; p2pfl init --algorithm boost writes their course."
_PLAIN = Decision("course.privacy", "plain", "Masks need three sites. So whoever adds sees the sums of each site.")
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
    "Only this node can invite and remove sites. If it may leave for good, name others before the course begins:\n"
    'managers = ["what `p2pfl id` prints there"]'
)
_ENDLESS = Decision("course.endless", True, "Train until the nodes are stopped, and read new data as they arrive.")
_PACED = Decision("course.round_seconds", 5.0, "Begin a round at most this often, so that the nodes rest in between.")
_ASKED_FOR = ("course.name", _ENDLESS.field, _ELECTED.field)  # so they stay, whatever an algorithm refuses
_NEED_AN_END = ("course.rounds", "course.finish", "metrics.pooled")
_TASK = Decision("data.task", "regression", "The labels are numbers, so the model predicts a number.")

_Settings = dict[str, Decision]
"""By the name of the setting, such as data.drop."""


@dataclass(frozen=True, slots=True)
class InitOptions:
    """Write a course file that fits your data, with the reason for each setting, and print the next commands.

    Every setting of [data] is an option too, such as --data.drop.
    """

    folder: Positional[Path] = Path()
    """The folder for course.toml."""
    data: Annotated[Repeated[str], "--data.source"] = ()
    """Your table, folder of images, or function (by default digits); for a simulation, a file for each site."""
    label: Annotated[str, "--data.label"] = ""
    """The column to predict; by default one with a usual name, or the last."""
    time: Annotated[str, "--data.time"] = ""
    """For cox and kaplan-meier: the column of times."""
    algorithm: str = DEFAULT_ALGORITHM
    """A name from docs/reference/algorithms.md, or ./mine.py:NAME; boost is recommended for tables."""
    nodes: int | None = None
    """The number of nodes, with the server; by default 3, or one for each file."""
    open: bool = False
    """Let nodes join and leave at any time."""
    endless: bool = False
    """Train until the nodes are stopped."""
    peers: bool = False
    """Work without a server: all sites train one model by masked sums, and any of them may die. The exact sums of a
    method on tables wait for every site."""
    epsilon: float | None = None
    """Protect each row or person by differential privacy with this epsilon, such as 3; smaller is safer."""
    policy: bool = False
    """Write policy.toml, the rules of a site, and no course."""
    spec: Annotated[DataSpec, "--data"] = field(default_factory=DataSpec)


def init_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options, given = _options(arguments)
    if options.policy:
        alone = not given and options == InitOptions(options.folder, policy=True)
        require(alone, "--policy writes no course; give the other options to a second p2pfl init")
        return _write_policy(options.folder)
    file = options.folder / "course.toml"
    require(not file.exists(), f"{file} exists already; edit it, or name another folder")
    here = options.folder.resolve() == Path.cwd() or not options.algorithm.startswith(("./", "../"))
    require(here, f"--algorithm is {options.algorithm}, a file beside the course; run p2pfl init in its folder")
    with loading():  # the algorithm
        settings = _settings(options, given)
    if options.epsilon is not None:
        settings = _with_noise(settings, options, given)
    settings, setup, notes = _fitting(settings, options.nodes)
    if options.epsilon is None:
        sizes = _of_trees(setup.config) if setup.config.shape.result == "trees" else _of_batches(setup)
        settings |= {each.field: each for each in (*sizes, *_of_decay(setup) * ("train.lr" in settings))}
    elif setup.shards and "train.lr" in settings:
        settings["train.lr"] = _rate_for_persons(settings["train.lr"], setup)
    for name in ("data.source", "data.files"):
        if (found := settings.get(name)) is not None:
            settings[name] = Decision(name, _seen_from(options.folder, found.value), found.reason)
    options.folder.mkdir(parents=True, exist_ok=True)
    file.write_text(_text(settings), encoding="utf-8")
    told = (each for name, each in settings.items() if name in _TOLD)
    notes = [
        *(f"{each.field} = {toml_value(each.value)}" for each in told if each.reason),
        *notes,
        *[f"exact {_WAIT_FOR_ALL}"] * setup.config.shape.all_add,
        *_privacy_notes(settings, setup),
    ]
    sys.stdout.write("".join(f"note: {one_line(note)}\n" for note in notes))
    code = [options.algorithm] * (":" in options.algorithm) + [*filter(None, [setup.config.data.tokenizer])]
    commands = _commands(options.folder, options.data[0] if options.data else "", code, endless=options.endless)
    sys.stdout.write(f"{file} is written, with the reason for each setting. Next:\n\n{commands}")
    if settings["course.name"] == _name(options, of_table=True) and options.algorithm == DEFAULT_ALGORITHM:
        sys.stdout.write(f"\nThis course trains a neural network. {_TREES}\n")
    return 0


def _options(arguments: list[str]) -> tuple[InitOptions, dict[str, Any]]:
    """The options of the command, and the settings of [data] that the user has given."""
    typed = given_options(InitOptions, arguments, "p2pfl init", page=_HELP)
    if ("spec", "text") in typed:
        typed.setdefault(("spec", "tokenizer"), _ENCODER)
    source = {("spec", "source"): typed["data",][0]} if typed.get(("data",)) else {}  # other settings depend on it
    options: InitOptions = with_values(InitOptions, typed | source)
    last = Path(options.data[-1] if len(options.data) > 1 and ("folder",) not in typed else "")
    if last.name and not (last.is_file() or is_table(last)):  # the folder may follow the files
        options = replace(options, folder=last, data=options.data[:-1])
    given = {name: value for name, value in msgspec.to_builtins(options.spec).items() if ("spec", name) in typed}
    return options, given | {name: value for name in ("label", "time") if (value := getattr(options, name))}


def _settings(options: InitOptions, given: Mapping[str, Any]) -> _Settings:
    """Combine the user's settings with those that suit the data and the algorithm."""
    files = list(options.data)
    for name in files:
        there = Path(name).exists() or names_function(name)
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
        others = f"--epsilon does not work with {options.algorithm}; choose a network, or {', '.join(_WITH_NOISE)}"
        require(trains or options.algorithm in _WITH_NOISE, others)
    chosen = {"course.name": options.algorithm} | {f"data.{name}": value for name, value in given.items()}
    settings = {name: Decision(name, value, "") for name, value in chosen.items()}
    proposed = [Decision("partition.scheme", "dirichlet", "Clients get different mixes of the classes.")]
    if files:
        settings["data.source"] = Decision("data.source", files[0], "The data of this host. Others name their own.")
        proposed = [*_OF_SITES, *_of_table(Path(files[0]), given, options)]
    known = {f"course.{each.name}" for each in fields(algorithm)}
    are_few = (options.nodes or (len(files) if len(files) > 1 else _SITES)) < MIN_MASKED
    if not trains:
        require(bool(files), f"--algorithm is {options.algorithm}, which works on tables; name yours with --data")
        proposed += [_PLAIN] * are_few
        proposed = [_PEERS if options.peers and each.field == "course.server_trains" else each for each in proposed]
    elif options.peers and _ELECTED.field in known:
        proposed = [*proposed, _ELECTED, _ALL_TRAIN, _PLAIN if are_few and not options.open else _MASKED]
        is_hidden = _MASKED in proposed and (options.open or options.epsilon is not None)
        proposed += [_UNMEASURED] * (is_hidden and CommonSettings(algorithm).evaluate in ("clients", "both"))
    proposed += [_name(options, of_table=_CLIPPED in proposed), _FINISH]
    settings |= {each.field: each for each in proposed if each.field in known or not each.field.startswith("course.")}
    if options.endless:
        settings = {name: each for name, each in settings.items() if name not in _NEED_AN_END}
        settings |= {each.field: each for each in (_ENDLESS, _PACED)}
    if options.open:
        settings = _opened(settings, options.nodes)
    if len(files) > 1:
        settings["data.files"] = Decision("data.files", files, "The file of each site, for a simulation.")
    return settings


def _name(options: InitOptions, *, of_table: bool) -> Decision:
    """The algorithm, with a word on trees if the default trains a network on a table."""
    suggests_trees = of_table and options.algorithm == DEFAULT_ALGORITHM
    return Decision("course.name", options.algorithm, _TREES if suggests_trees else "")


def _with_noise(settings: _Settings, options: InitOptions, given: Mapping[str, Any]) -> _Settings:
    """The settings of a course with DP-SGD, or with noise in the sums of a method on tables."""
    epsilon, name, is_of_table = options.epsilon, options.algorithm, "train.steps" in settings
    kept = {field: each for field, each in settings.items() if not (field in _POOLING and each.reason)}
    spec = CourseShape(_tables(kept)).data
    in_sums = kind_of_algorithm(ALGORITHMS[name]).answers_questions
    if in_sums:
        proposed = [_LOCAL if _PLAIN.field in kept else _SHARED]
    else:
        proposed = [Decision("course.name", name, ""), _LOCAL, *_OF_NOISE]
        proposed += [_LINEAR] * (is_of_table or "data.source" not in kept)
    proposed.append(_OF_PERSONS if spec.person else _OF_ROWS)
    proposed.append(Decision("privacy.epsilon", epsilon, "For the whole run. Further runs on these rows add to it."))
    if is_of_table or in_sums:
        from p2pfl.data.tables.public_values import public_values  # noqa: PLC0415 - loads polars

        reading = spec if entry_of(name).has_label else replace(spec, label="")
        for each in public_values(
            Path(spec.source), reading, MIN_ROWS, clips=in_sums, counts_flags=entry_of(name).result == "summary"
        ):
            before = kept["data.drop"].reason if each.field == "drop" and "data.drop" in kept else ""
            proposed.append(Decision(f"data.{each.field}", each.value, f"{before}\n{each.reason}"))
    if is_of_table:
        proposed += [replace(_OF_NOISE[-1], value=0.1)] * (spec.task == "regression")
        if "missing" not in given:
            ranged = any(each.field == "data.ranges" for each in proposed)
            proposed.append(
                _FILLED if ranged else Decision("data.missing", "drop", "Rows with empty cells are left out.")
            )
    return kept | {each.field: each for each in proposed}


def _privacy_notes(settings: _Settings, setup: Setup) -> Iterator[str]:
    """Notes on what the course shows: single rows, or with noise the values that it lists."""
    terms = Terms(to_mapping(setup.config))
    name, noisy = terms.algorithm, not terms.noise.plain
    if terms.settings.is_elected and not terms.sums:
        yield "this course has no masked sums, so peers see single updates; course.toml says why"
    if drowned := drowning(terms, max((table.units for table in setup.tables.values()), default=0)):
        yield drowned
    if (exposure := method_exposure(terms)) is not None and exposure.is_honest:
        other = (
            "--epsilon" if name in _WITH_NOISE else "--algorithm boost --epsilon" * (entry_of(name).result == "trees")
        )
        yield exposure.sentence + f"; p2pfl init {other} 1 writes a course with noise instead" * bool(other)
    if noisy and (taken := [each for each in _PUBLIC if each in settings and settings[each].reason]):
        yield (
            f"{', '.join(taken)}: what you did not give comes from your rows, and every site gets it with the course; "
            "no epsilon covers that, so check it, or replace it by public knowledge"
        )


def _of_trees(config: Config[Any]) -> list[Decision]:
    """The size of the trees in a course without noise, and more held-out rows if the table is small."""
    from p2pfl.app.tuning.tree_sizes import sizes_of, smallest_trees  # noqa: PLC0415 - loads the node

    setup = prepare(config, seat := config.topology.n - 1)
    tenths = min(3, math.ceil(10 * _MEASURED / setup.tables[seat].units))
    start, reason = time.monotonic(), "On held-out rows of this table, no larger trees were clearly better."

    def trying(depth: int, bins: int) -> None:
        if time.monotonic() - start > _PATIENCE_SECONDS:
            sys.stderr.write(f"trying trees of depth {depth} with {bins} bins\n")

    try:
        depth, bins = smallest_trees(setup, trying)
    except CourseError:
        depth, bins = sizes_of(config.course)[0]
        reason = "This table has too few rows or classes to compare sizes."
    return [
        Decision("course.depth", depth, f"The fewer levels and bins, the fewer single rows the sums show.\n{reason}"),
        Decision("course.bins", bins, "Chosen with course.depth. The rows of all sites together may gain from more."),
        *[Decision("course.holdout", tenths / 10, "The table is small, and metrics need min_rows.")] * (tenths > 1),
    ]


def _rate_for_persons(rate: Decision, setup: Setup) -> Decision:
    """A higher learning rate if persons have several rows, because DP-SGD divides their gradients by the rows."""
    shards = setup.shards.values()
    times = round(sum(shard.stated for shard in shards) / sum(shard.units for shard in shards))
    reason = f"{rate.reason} It is {times} times the usual one, as a person has so many rows."
    return Decision(rate.field, round(rate.value * times, 6), reason) if times > 1 else rate


def _of_decay(setup: Setup) -> list[Decision]:
    """Weight decay for a regression on a small table, which a network would learn by heart."""
    config = setup.config
    rows = sum(map(len, setup.shards.values())) * (1 if config.data.files else config.topology.n)
    if config.data.task != "regression" or not 0 < rows < _FEW_ROWS:
        return []
    decay = _REGRESSION_DECAY / rows
    reason = f"Keeps the network from learning about {rows:,} rows by heart. With twice as many, halve it."
    return [Decision("train.weight_decay", float(f"{min(0.1, decay):.1g}"), reason)]


def _of_batches(setup: Setup) -> list[Decision]:
    """Larger batches, if a few persons have all the rows of a round."""
    if not setup.kind.trains:
        return []
    train, visits = setup.config.train, Counter(setup.dataset.train.persons or ()).most_common(MIN_ROWS)
    size = math.ceil(sum(rows for _, rows in visits) / (train.steps or math.inf))
    reason = f"So large that the batches of a round have rows of {MIN_ROWS} persons, which min_rows asks for."
    return [Decision("train.batch_size", 1 << size.bit_length(), reason)] * (size > train.batch_size)


def _opened(settings: _Settings, nodes: int | None) -> _Settings:
    """The settings of an open course. In gossip no node knows all sites, so they pool no metrics."""
    traits = ALGORITHMS[settings["course.name"].value].traits
    is_gossip = traits is not None and not traits.server
    switch, least = _OF_OPEN
    if _MASKED in settings.values():
        least = replace(least, value=nodes or MIN_MASKED)
    if _ENDLESS.field not in settings:
        switch = replace(switch, reason=f"{switch.reason}\n{_SOON_OVER}")
    if is_gossip or _ELECTED.field in settings:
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
    if path.is_dir():
        return _of_images(path, spec)
    if not (path.is_file() and is_table(path)) or (spec.task == "language" and not spec.text):
        return ()
    from p2pfl.data.tables.ratings import find_ratings  # noqa: PLC0415 - loads polars
    from p2pfl.data.tables.survey import survey  # noqa: PLC0415 - the same

    if find_ratings(path, spec):
        return ()
    algorithm, least = options.algorithm, 0 if options.epsilon is None else MIN_ROWS
    trains = kind_of_algorithm(ALGORITHMS[algorithm]).trains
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
        encoder = spec.tokenizer or _ENCODER
        reason = "A model of the Hugging Face hub, which each host downloads once. The default is for English."
        decisions += [Decision("data.tokenizer", encoder, reason), *_OF_TEXTS]
        decisions.append(Decision("model.parameters", {"pretrained": encoder}, "The same as data.tokenizer."))
    decisions += () if not trains or spec.text_column or text else _OF_TABLES
    fixed = {f"data.{name}" for name in given} - {"data.drop", "data.categories", "data.missing_values"}
    fixed |= {"data.timeline", "data.test_from", "data.calendar"} if not trains and entry.result != "trees" else set()
    fixed |= set() if trains else {"data.missing"}
    return [each for each in decisions if each.field not in fixed]


def _nodes(settings: _Settings) -> int:
    """The number of nodes for the files that are given: one for each, and a server if it does not train."""
    if "data.files" not in settings:
        return _SITES
    traits = ALGORITHMS[settings["course.name"].value].traits
    idle = traits is not None and traits.server and "course.server_trains" not in settings
    return len(settings["data.files"].value) + idle


def _tables(settings: _Settings) -> dict[str, dict[str, Any]]:
    return with_settings({}, {each.field: each.value for each in settings.values()})


def _fitting(settings: _Settings, nodes: int | None) -> tuple[_Settings, Setup, list[str]]:
    """Settings that can be run, their course, and notes about the data.

    A proposal for the training is left out if the algorithm refuses it. If the labels of arrays are numbers, the task
    is a regression.
    """
    whole = settings | {"topology.n": Decision("topology.n", nodes or _nodes(settings), "The nodes, with the hub.")}
    try:
        setup, notes = _prepared(from_mapping(_tables(whole)))
        return whole, setup, [*data_notes(setup), *setup.noise_warnings, *notes]
    except ConfigError as error:
        optional = (name for name, each in settings.items() if each.reason and name.startswith(_OPTIONAL))
        refused = next((name for name in optional if name in error.settings and name not in _ASKED_FOR), None)
        numbers = isinstance(error, LabelsNotClasses) and "data.source" in settings and _TASK.field not in settings
        if refused is None and not numbers:
            raise
        kept = {name: each for name, each in settings.items() if name != refused}
        if refused and settings[refused] == _MASKED:
            kept[refused] = replace(_PLAIN, reason=f"Peers see single updates, as masked sums are refused:\n{error}")
    return _fitting(kept if refused else settings | {_TASK.field: _TASK}, nodes)


def _prepared(config: Config[Any]) -> tuple[Setup, list[str]]:
    """The simulation of a course. If one file has too few persons for all sites: the course of one, and a note."""
    try:
        return prepare(config), []
    except ConfigError:
        if config.data.files or not config.data.person:
            raise
    few = "this file has too few persons for a simulation to divide it; name a file for each site in data.files"
    return prepare(config, config.topology.n - 1), [few]


def _text(settings: _Settings) -> str:
    """The course file, with each reason as a comment above its line."""
    lines = ["# p2pfl simulate course.toml --help lists every setting."]
    for table in _TABLES:
        own = [each for each in settings.values() if each.field.startswith(f"{table}.")]
        lines += ["", f"[{table}]"] if own else []
        for each in own:
            lines += [f"# {one_line(line)}" for line in each.reason.split("\n") if line]
            lines.append(f"{each.field.partition('.')[2]} = {toml_value(each.value)}")
    return "\n".join(lines) + "\n"


def _write_policy(folder: Path) -> int:
    file = folder / POLICY
    require(not file.exists(), f"{file} exists already; edit it, or name another folder")
    folder.mkdir(parents=True, exist_ok=True)
    file.write_text(policy_template(), encoding="utf-8")
    check = "p2pfl join INVITATION --data FILE --dry-run"
    sys.stdout.write(f"{file} is written. It requires a masked sum. Edit it, then check a course:\n\n    {check}\n")
    return 0


def _seen_from(folder: Path, source: Any) -> Any:
    """The path of a file, or of a function in a file, for a user in `folder`. A module has the same name everywhere."""
    if isinstance(source, list):
        return [_seen_from(folder, each) for each in source]
    return source if names_function(source) and ".py:" not in source else os.path.relpath(source, folder)


def _commands(folder: Path, source: str, code: Sequence[str], *, endless: bool) -> str:
    """The next commands, with what each of them does. `code`: the names that a host must allow."""
    lines = [] if folder == Path() else [(f"cd {shlex.quote(str(folder))}", "")]
    own = f" --data {shlex.quote(Path(source).name)}" if source else ""
    own += f" --code {shlex.join(code)}" if code else ""
    end = " --course.no-endless --course.rounds 100" if endless else ""
    lines += [
        (f"p2pfl simulate course.toml{end}", "try it alone, in one process"),
        ("p2pfl host course.toml", "start the course, and show the invitation for the others"),
        (f"p2pfl join INVITATION{own}", "on each of the other hosts"),
    ]
    width = max(len(command) for command, _ in lines)
    return "".join(f"    {command:<{width}}  {f'# {what}' if what else ''}".rstrip() + "\n" for command, what in lines)
