"""Notes about the examples and the model of a course that trains one, and entries for its report."""

import importlib.util
from itertools import islice

from p2pfl.course.building.seats import hides_statistics
from p2pfl.course.building.setup import Setup
from p2pfl.data.changes import DataRecord
from p2pfl.data.dataset import Shard
from p2pfl.data.described import reading_notes, summary
from p2pfl.data.graphs.linked import crossing_notes
from p2pfl.data.names import listed
from p2pfl.data.specs import is_import_path
from p2pfl.errors import pip_install
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.model import LOSSES
from p2pfl.learn.models.pretrained import packing_notes
from p2pfl.learn.tasks.table import task_name
from p2pfl.learn.training.backends import gains_together
from p2pfl.learn.training.flops import sketched_flops
from p2pfl.learn.training.private import private_notes
from p2pfl.text import joined

__all__ = ["example_notes", "training_notes"]

_MANY = 10  # clients; fewer gain nothing by being trained together
_SOME = 100  # of them, whose sizes tell of all
_FEW_FLOPS = 3e5  # of training, by example; torch.func is three times as fast at 3e4, and gains nothing at 5e6


def example_notes(setup: Setup, record: DataRecord) -> list[str]:
    """Notes about how the examples were read, scaled and divided. `record`: the changes to their tables."""
    dataset, config = setup.dataset, setup.config
    scaled = bool(config.data.standardise is True or setup.parts or dataset.scaling)
    hidden = config.data.standardise is not False and hides_statistics(config) and not dataset.pooled_rows
    why_not = "as the course hides what others could learn, hosts share no means of features" if hidden else ""
    read = reading_notes(dataset.columns, dataset.notes, standardised=scaled, why_not=why_not)
    read += _notes_of_other_sites(setup)
    if setup.public is not None and isinstance(config.data.public, str):
        read += [f"data.public: {note}" for note in setup.public.shard.dataset.notes]
    read += record.lines()
    inputs, examples = ("pixels", "images") if dataset.x.dim() == 4 else ("features", "rows")
    scales = " and ".join(what for what, by in ((inputs, dataset.scaling), ("labels", dataset.label_scale)) if by)
    if scales:
        pooled = f"the mean and deviation of all sites' {examples}" if dataset.pooled_rows else "one mean and deviation"
        apart = setup.variants is not None and dataset is not setup.variants.general.dataset
        by = "data.ranges" if config.data.ranges else f"{pooled}, alike for {'these data' if apart else 'all hosts'}"
        read.append(f"{scales} are standardised by {by}; data.standardise = false leaves them as they are")
    if dataset.standardised is not None and config.partition.scheme == "own" and not setup.parts:
        read.append(
            "each site standardises by its own statistics, so the model predicts differently at each; see data.ranges"
        )
    if config.data.transform:
        changed = [name for shard in setup.shards.values() for name in shard.dataset.changes]
        read.append(f"data.transform changes {listed(changed) if changed else 'no column of this party'}")
    read += [] if setup.variants is None else setup.variants.notes()
    if config.partition.exchanges_sums:
        read.append("before round 1, sites get sums of the features of each other's nodes, and learn their degrees")
    read += packing_notes(setup.model.module, dataset)
    read += private_notes(setup.model, dataset.train) if config.privacy.per_example else []
    read += _accuracy_notes(setup)
    return [*summary(dataset.columns), *read, *crossing_notes(dataset, config.partition), *_output_notes(setup)]


def _notes_of_other_sites(setup: Setup) -> list[str]:
    """In a simulation in which seats have their own data: the notes of their readers that `setup.dataset` lacks."""
    if setup.config.partition.scheme != "own" and setup.variants is None:
        return []
    seats: dict[str, list[str]] = {}
    for seat, shard in setup.shards.items():
        for note in shard.dataset.notes:
            if note not in setup.dataset.notes:
                seats.setdefault(note, []).append(str(seat))
    return [f"how the data of seat {joined(some)} were read: {note}" for note, some in seats.items()]


def _accuracy_notes(setup: Setup) -> list[str]:
    """A note if the targets are classes, but the user's own loss or task leaves it open where the scores are."""
    config, dataset, model = setup.config, setup.dataset, setup.model
    if setup.has_external_model or setup.parts or not dataset.classes:
        return []
    if not is_import_path(config.model.loss) and not is_import_path(config.data.task):
        return []
    found = evaluate(model.initial, model, Shard(dataset, dataset.train_indices[:2]))
    if found.accuracy is not None or found.own or not found.num_examples:
        return []
    mend = "if it returns several tensors, name the one with the scores in model.scores"
    if is_import_path(config.data.task):
        mend = "give data.task a method measure"
    return [f"accuracy is not measured, since no output of the model is known to have a score for each class; {mend}"]


def _output_notes(setup: Setup) -> list[str]:
    """A note if the model can choose classes that the data do not have."""
    model, classes = setup.model, len(setup.dataset.classes)
    if setup.has_external_model or not 0 < classes < model.width or model.loss is not LOSSES["cross_entropy"]:
        return []
    if task_name(setup.dataset) != "classification" or is_import_path(setup.config.data.task):
        return []
    return [
        f"the model has {model.width} outputs for {classes} classes, so p2pfl predict will refuse it; give its last "
        f"layer {classes} outputs, in model.parameters or by a constructor's parameter named outputs"
    ]


def training_notes(setup: Setup) -> list[str]:
    """Notes about what would make a simulation faster, one line each."""
    if setup.parts:
        native = importlib.util.find_spec("gmpy2") is not None
        return [] if native else [f"with gmpy2, encryption takes a fraction of the time: {pip_install('gmpy2>=2.2')}"]
    model, train = setup.model, setup.config.train
    if len(setup.shards) < _MANY or setup.config.privacy.per_example or not gains_together(model, train):
        return []
    sizes = [len(setup.shards[seat]) for seat in islice(setup.shards, _SOME)]
    unequal = 2 * max(map(sizes.count, sizes)) < len(sizes)  # only clients of equal size are batched
    if unequal or sketched_flops(model, setup.dataset) > _FEW_FLOPS:
        return []
    return [
        "--train.tier functional would train clients together, with results that agree with those of hosts to rounding"
    ]
