"""Puts a `RecordGuard` before all that a script with `p2pfl.join` sends. Call it on the script's thread."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

from p2pfl.app.client.own_model import OwnModel
from p2pfl.app.host.service.process_options import SiteOptions
from p2pfl.errors import require
from p2pfl.host.addresses import HostAddresses
from p2pfl.privacy.host_ledgers import USUAL_DATA, usual_folder
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.record_guard import ONE_PROCESS, NoisyTraining, RecordGuard

__all__ = ["CourseNoise"]

log = logging.getLogger("p2pfl.app")


class CourseNoise:
    """Each method may raise UserError and JournalError."""

    def __init__(self, noise: NoisyTraining | None, model: OwnModel, options: SiteOptions, *, evaluates: bool) -> None:
        is_module = model.module is not None
        require(noise is None or is_module, "noise is given, but model is a dict; pass the module that Opacus trains")
        if noise is not None:
            own = noise.budget.ledgers
            cure = "of join differs from that of noise, whose ledger gets the steps; pass it to RecordNoise too"
            require(options.privacy_data in (USUAL_DATA, own.data), f"privacy_data {cure}")
            require(options.privacy_ledgers in (usual_folder(), own.folder), f"privacy_ledgers {cure}")
        self._noise = noise
        self._model = model
        self._options = options
        self._evaluates = evaluates
        self._home: Path  # once it has a seat
        self._speaks = False
        policy = Policy() if noise is None else options  # without RecordNoise, the course's own noise must keep it
        self._guard = RecordGuard(policy, lambda sentence: log.warning("%s", sentence))

    def before_start(self, *, is_one_process: bool, speaks: bool) -> None:
        """Before the first weights can leave."""
        if self._noise is not None:
            require(is_one_process, ONE_PROCESS)
            self._guard.adopt(self._noise, "", None, None)
            if self._evaluates:
                self._guard.check_values("the metrics of evaluate")
            self._guard.charge_or_refuse()
        self._speaks = speaks
        if speaks:
            self._check_model()

    def take_seat(self, run: str, seat: int, home: Path) -> None:
        """The course may share other tensors than the script would."""
        self._home = home
        if self._noise is not None:
            options = self._options
            is_trial = HostAddresses(peers=(*options.peers, *options.listen), relays=options.relays).are_others_local
            self._guard.adopt(self._noise, run, seat if is_trial else None, home)
            self._check_model()

    def leave(self) -> None:
        if self._noise is not None:
            self._noise.budget.leave_run()

    def _check_model(self) -> None:
        if (module := self._model.module) is not None:
            self._guard.check_model(module.tensors(), module.module.parameters())

    def begin_round(self) -> None:
        if self._model.module is not None:
            self._guard.begin_training(self._model.module.module)

    def may_send(self, round: int, examples: int, metrics: Mapping[str, float]) -> bool:
        """Charge the training. Returns False if the budget does not allow its update."""
        self._options.floors.admit_weight(examples)
        if self._speaks:
            self._guard.mark_if_plain(self._home)
        if not self._guard.weight_of_update(round, examples or 1):  # even without a weight, the model would leave
            return False
        if metrics and self._noise is not None:
            self._guard.check_values("the metrics of round.done")
        return True
