"""`p2pfl.load_run`: the trained model of a course or of a script."""

import logging
from collections.abc import Collection
from pathlib import Path
from typing import Any

from torch import Tensor

from p2pfl.compute.modes import default_modes
from p2pfl.course.references import advice_for_programs
from p2pfl.course.runs.fetched_scripts import fetched_runs
from p2pfl.course.runs.script_folders import is_of_script
from p2pfl.course.trained_models.rated_pairs import with_pairs_by_name
from p2pfl.course.trained_models.table_module import TableModule
from p2pfl.course.trained_models.table_run import has_table_result, open_table_run
from p2pfl.course.trained_models.tokenizer_batches import with_tokenizer_padding
from p2pfl.course.trained_models.trained_model import open_run, with_scaling
from p2pfl.errors import require
from p2pfl.host.monitoring.status_file import is_in_group
from p2pfl.wire.arrays import to_torch

__all__ = ["load_run"]

log = logging.getLogger("p2pfl.app")


@default_modes()
def load_run(
    folder: str | Path,
    code: Collection[str] = (),
    seat: int | None = None,
    *,
    round: int | None = None,
    loop: int | None = None,
) -> Any:
    """The trained model of a run folder: of a course as a torch module in evaluation mode, of a group as a state dict.

    The module takes a tensor of features, or a data frame with the columns of the table. It scales them as the run did,
    and predicts numbers in the units of the label. `code`: names in a course from elsewhere that may be imported, such
    as "./my_model.py:Net"; `seat`: load the model of this node of a simulation, for algorithms that give each a model
    of its own. The model of a method on tables, such as `boost`, takes only data frames. A model of texts takes what
    its tokenizer returns, as in `model(**batch)`. The module is on the CPU. Raises ConfigError.

        model = p2pfl.load_run("runs/mine")
        model(x).argmax(1)

    The state dict of a group has the tensors that its members have shared. `round`: load the model after so many
    rounds, if the folder still has it; `loop`: of this loop of the script, counted from 1. It needs no network, and
    the script may be running. A folder without a model so far, also one that does not exist, raises NoModelYet.

        model.load_state_dict(p2pfl.load_run("state"))
    """
    if is_in_group(path := Path(folder).expanduser()) or is_of_script(path) or fetched_runs(path):
        require(seat is None, f"seat is for a course, but {folder} has only the weights of a group; leave it out")
        return _state_dict_of_group(path, round, loop)
    if not (path / "course.json").exists():
        from p2pfl.script.stored.group_model import refuse_unused  # noqa: PLC0415 - a course needs none of it

        refuse_unused(path)
    require(round is None and loop is None, "round and loop are for the folder of a group; leave them out")
    with advice_for_programs():
        if has_table_result(Path(folder)):
            return TableModule(open_table_run(Path(folder), seat)).eval()
        found = open_run(Path(folder), code, seat)
    module = with_pairs_by_name(with_tokenizer_padding(found.module(), found.config.data), found.inputs.ids)
    return with_scaling(module, found.config.data, found.inputs, found.config.model.scores)


def _state_dict_of_group(path: Path, round: int | None, loop: int | None) -> dict[str, Tensor]:
    from p2pfl.script.stored.group_model import stored_model  # noqa: PLC0415 - a course needs none of it

    model = stored_model(path, round, loop)
    for warning in model.warnings:
        log.warning("%s", warning)
    leaves = zip(model.tensors.schema, model.tensors.buffers, strict=True)
    return {spec.name: to_torch(spec, raw).clone() for spec, raw in leaves}
