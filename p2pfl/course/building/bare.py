"""Prepares a course on a host that has neither data nor a model to run, because the sites' own code has them."""

from dataclasses import replace
from typing import Any

import torch

from p2pfl.course.building.seats import build_topology, settled, training_seats
from p2pfl.course.building.setup import Setup, with_budgets
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, check_config
from p2pfl.course.own_code import refuse_own_code
from p2pfl.data.dataset import Dataset
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import is_import_path
from p2pfl.learn.bare_model import BareModel, first_of
from p2pfl.learn.first_model import FirstModel
from p2pfl.learn.import_path import load_callable
from p2pfl.learn.model_building import build_module
from p2pfl.learn.start import load_start
from p2pfl.system.declarations import signature_of

__all__ = ["named_model", "prepare_bare"]

_FROM_DATA = ("input_shape", "outputs", "sizes", "mean")  # the parameters that p2pfl fills in


def prepare_bare(config: Config[Any], seat: int, first: FirstModel, kind: DataSchema) -> Setup:
    """Build the topology, and stand-ins for model and data. `kind`: the description of the course's data, if any.

    Raises UserError if the configuration cannot work.
    """
    check_config(config)
    refuse_own_code(config, hooks=True)
    algorithm, topology = ALGORITHMS[config.course.name], build_topology(config)
    rows = torch.arange(1)
    nothing = Dataset("no data", torch.zeros(1), torch.zeros(1), (), rows, rows[:0])
    dataset = ExpectedSchema(kind, "the hub").blank() if kind.shape else nothing
    shards = {seat: dataset.train} if seat in training_seats(config, topology.union) else {}
    model = BareModel.like(first, config.model.wire)
    setup = with_budgets(Setup(config, algorithm, topology, dataset, model, shards))
    setup.check()
    return setup if kind.shape else replace(setup, config=settled(config, dataset, blank=False))


def named_model(config: Config[Any]) -> FirstModel | None:
    """The first model of a course, if `model.name` can be built without knowing the data. Raises ConfigError."""
    spec = config.model
    if not is_import_path(spec.name):
        return None
    parameters = signature_of(load_callable("model.name", spec.name)).parameters
    if any(name in parameters and name not in spec.parameters for name in _FROM_DATA):
        return None
    module = build_module(spec, {}, config.seed)
    if spec.start:
        load_start(module, spec.start)
    return first_of(module)
