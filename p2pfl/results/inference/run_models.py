"""Opens the model of a run with the predictor that its kind of course brings."""

from collections.abc import Collection
from pathlib import Path

from p2pfl.course.kinds import kind_of_report
from p2pfl.course.run_files import REPORT
from p2pfl.course.runs.script_folders import is_of_script
from p2pfl.errors import require
from p2pfl.host.monitoring.status_file import is_in_group
from p2pfl.journal.json_lines import object_of
from p2pfl.results.inference.predictor import Predictor

__all__ = ["open_model"]


def open_model(
    folder: Path, code: Collection[str] = (), seat: int | None = None, dates: str | None = None
) -> Predictor:
    """The model of a run of any kind. `code` and `seat`: see `open_run`; `dates`: see `data.dates`."""
    cure = "get its weights with p2pfl export or p2pfl.load_run, and apply them in your script"
    has_script = is_in_group(folder) or is_of_script(folder)
    require(not has_script, f"{folder} is of a group, and only your script has the model's code; {cure}")
    if kind_of_report(object_of(folder / REPORT)).trains:
        from p2pfl.results.inference.networks import trained_predictor  # noqa: PLC0415 - loads torch

        return trained_predictor(folder, code, seat, dates)
    from p2pfl.results.inference.table_predictor import TablePredictor  # noqa: PLC0415 - a network needs none of it

    return TablePredictor(folder, code, seat, dates)
