"""Turns the final vectors of a simulation into torch modules."""

from collections.abc import Mapping
from types import NoneType

import torch
from torch import Tensor, nn

from p2pfl.compute.modes import default_modes
from p2pfl.course.build import Setup
from p2pfl.course.model_inputs import WHOLE
from p2pfl.course.trained_models.data_description import inputs_of
from p2pfl.course.trained_models.rated_pairs import with_pairs_by_name
from p2pfl.course.trained_models.tokenizer_batches import with_tokenizer_padding
from p2pfl.course.trained_models.trained_model import trains_in_part, with_scaling
from p2pfl.errors import require
from p2pfl.learn.params import attach
from p2pfl.learn.tensor_kinds import carry_kinds

__all__ = ["ModuleMaker"]


class ModuleMaker:
    """Keeps the models of a course and the scaling of their inputs, but no examples."""

    def __init__(self, setup: Setup) -> None:
        self._inputs, self._seats = inputs_of(setup, whole=True), range(setup.topology.n)
        views = {name: setup.at(None if name == WHOLE else int(name)) for name in self._inputs}
        self._models = {name: (each.model, each.config.data, each.config.model.scores) for name, each in views.items()}
        self._in_part = trains_in_part(setup.config) or (setup.variants is not None and not setup.has_server)
        self._is_personal = setup.config.shape.settings.has_only_personal_models

    @default_modes()
    def module(self, params: Tensor, own: Mapping[int, Tensor], seat: int | None) -> nn.Module:
        """A new module with the weights that a seat has in `own`, or else with `params`. Raises ConfigError."""
        require(seat is None or seat in own or seat in self._seats, f"seat is {seat!r}; give 0 to {self._seats[-1]}")
        mend = f"choose a client's, as in module(seat={min(own, default=1)})"
        require(seat in own or not self._in_part, f"the global model is trained only in part; {mend}")
        choose = "each node has a personal model, and there is no global one; choose one, as in module(seat=0)"
        require(seat is not None or not self._is_personal, choose)
        name = str(seat) if str(seat) in self._models else WHOLE
        model, data, scores = self._models[name]
        module = model.copy().module if model.anew is None else model.anew()
        if model.anew is not None:
            carry_kinds(model.module, module)
            module.load_state_dict(model.module.state_dict())  # frozen weights may have come from model.start
        flat = params if seat is None else own.get(seat, params)
        for tensor, view in zip(model.layout.tensors(module), model.layout.views(flat), strict=True):
            attach(tensor, view.clone(memory_format=torch.contiguous_format))
        module = with_pairs_by_name(with_tokenizer_padding(module, data), self._inputs[name].ids)
        return with_scaling(module.eval(), data, self._inputs[name], scores)

    def __reduce__(self) -> tuple[type, tuple[()]]:
        """Become None in a pickle, so that an outcome can be stored even if the class of its model cannot."""
        return NoneType, ()
