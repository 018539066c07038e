"""A simulation whose course names no data uses the digits. With a model of the user's, it says so."""

from typing import Any

from p2pfl.course.config import Config
from p2pfl.data.specs import is_import_path
from p2pfl.errors import require
from p2pfl.learn.import_path import names_object

__all__ = ["default_data_notes"]

_EXAMPLES = frozenset(("shard", "dataset", "x", "y"))  # the parameters by which a training function gets its examples


def default_data_notes(config: Config[Any]) -> list[str]:
    """The notes for a simulation that names no data.

    Raises ConfigError if the user's model would be measured on the digits without being trained on them.
    """
    is_own_model = is_import_path(config.model.name) or names_object(config.model.name)
    if not is_own_model or config.data.source != "digits":  # a search may vary the source
        return []
    if function := config.train.function:
        from p2pfl.learn.training.user_function import own_function  # noqa: PLC0415 - loads torch

        _, parameters = own_function(function)
        require(
            not _EXAMPLES.isdisjoint(parameters),
            f"train.function {function!r} takes no examples and the course has no [data], so your model would be "
            "measured on digits that it has not trained on; set data.source to your examples",
        )
    return ["the course names no data, so your model is trained and measured on the built-in digits; see data.source"]
