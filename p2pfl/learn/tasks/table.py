"""The built-in tasks by name, and the choice among them."""

from collections.abc import Mapping

from p2pfl.data.dataset import Dataset
from p2pfl.learn.tasks.contrastive import ContrastiveTask
from p2pfl.learn.tasks.many import MasksTask, MultiLabelTask, SegmentationTask, TaggingTask
from p2pfl.learn.tasks.task import Task
from p2pfl.learn.tasks.texts import SequencesTask, SpansTask
from p2pfl.learn.tasks.usual import ClassificationTask, LanguageTask, LinksTask, RatingsTask, RegressionTask

__all__ = ["TASKS", "task_name"]

TASKS: Mapping[str, type[Task]] = {
    "classification": ClassificationTask,
    "regression": RegressionTask,
    "language": LanguageTask,
    "ratings": RatingsTask,
    "contrastive": ContrastiveTask,
    "multilabel": MultiLabelTask,
    "segmentation": SegmentationTask,
    "masks": MasksTask,
    "tagging": TaggingTask,
    "spans": SpansTask,
    "sequences": SequencesTask,
    "links": LinksTask,
}
"""A new task has a row here. If `data.task` can name it, its name is in `TASK_NAMES` of data/specs.py too."""


def task_name(dataset: Dataset) -> str:
    """The name of the task that a data set was read for."""
    if dataset.task:
        return dataset.task
    if dataset.vocabulary:
        return "language"
    if dataset.sizes:
        return "ratings"
    return "classification" if dataset.classes else "regression"
