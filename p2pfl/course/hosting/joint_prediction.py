"""Predicts on hosts with a vertical model: each party runs this with its own table and its own part of the model."""

from collections import Counter
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from p2pfl.course.building.seats import build_topology
from p2pfl.course.config import to_mapping
from p2pfl.course.hosting.node_process.folder_identities import id_in
from p2pfl.course.hosting.node_process.network_access import HUB_IDENTITY, HUB_KEY, accepted_from, hub_options
from p2pfl.course.hosting.node_process.process import NodeProcess, run_program
from p2pfl.course.hosting.node_process.process_options import ProcessOptions, SiteOptions
from p2pfl.course.policy.rules import SiteFacts, breaches, refuse
from p2pfl.course.policy.terms import Terms
from p2pfl.course.runs.run_folder import RunMark, read_mark
from p2pfl.course.trained_models.joint_model import JointModel, open_parts, unmatched_notes
from p2pfl.course.trained_models.predicted_rows import PredictedRows, tell_notes
from p2pfl.course.trained_models.predictions import predictions
from p2pfl.data.arrays.arrays import class_name
from p2pfl.errors import ConfigError, require
from p2pfl.host.own_port import listen_as_listed
from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.learn.columns.boosted_trees import Trees
from p2pfl.node.access.guard import AccessGuard
from p2pfl.sums.masked.member import signer_of
from p2pfl.tables.vertical.column_noise import noisy_columns
from p2pfl.tables.vertical.comparison import Integers
from p2pfl.tables.vertical.prediction import (
    Ask,
    PredictingActiveParty,
    PredictingPassiveParty,
    scores_of,
    sides_of,
    summed,
    walked,
)

__all__ = ["predict_jointly"]


def predict_jointly(
    options: SiteOptions, folder: Path, data: str, code: Collection[str]
) -> tuple[int, PredictedRows | None]:
    """Predict together with the other parties, which do the same. `data`: this party's table of new rows.

    Returns the exit code and the predictions. These are None for a party without labels, and if the user has stopped
    this node. Raises UserError, CourseError.
    """
    mark = read_mark(folder)
    if mark is None:
        raise ConfigError(f"{folder} has no readable run.json, which says who this party is; copy the folder again")
    model = open_parts(folder, code)
    refuse(breaches(options, Terms(to_mapping(model.config)), SiteFacts(seat=mark.seat)))
    process = _as_in_training(options, mark)
    party = _Party(process, mark, model, Path(data).expanduser())
    with party.sent.written_to(folder, is_shared=True):
        return run_program(process, lambda _: party), party.found


def _as_in_training(options: ProcessOptions, mark: RunMark) -> ProcessOptions:
    """The options, completed by the keys in .p2pfl with which this party has trained."""
    own = (file for file in sorted(HUB_IDENTITY.parent.glob("*.key")) if id_in(file) == mark.peer)
    identity = options.identity or next(own, None)
    options = replace(options, identity=identity)
    if options.network_key is not None:
        return options
    if identity == HUB_IDENTITY and HUB_KEY.exists():
        usual = () if options.dial_only else hub_options()["listen"]
        return replace(options, network_key=HUB_KEY, listen=options.listen or usual)
    invited = {} if mark.grant is None else accepted_from(mark.grant.registrar)
    if options.peers:
        invited.pop("peers", None)
    return replace(options, **invited)


class _Party:
    """One party of a joint prediction."""

    def __init__(self, options: ProcessOptions, mark: RunMark, model: JointModel, data: Path) -> None:
        """Raises UserError for data that do not fit, and for another identity than that of the training."""
        self.found: PredictedRows | None = None
        self._options = options
        self._mark = mark
        self._model = model
        inputs, spec = model.inputs[mark.seat], model.config.data
        self._rows = model.read(data, inputs)
        self._x = model.prepared(mark.seat, self._rows.x)
        cells = self._rows.cells.get(spec.group, range(len(self._x)))  # without ids, rows are matched by their numbers
        absent = f"{data} has no column {spec.group!r}, by which the parties match their rows; add it"
        require(not spec.group or spec.group in self._rows.cells, absent)
        names = ["" if cell is None else class_name(str(cell).strip()) for cell in cells]
        self._kept: Integers = np.flatnonzero(self._rows.whole & np.array([*map(bool, names)]))
        self._names = [names[row] for row in self._kept]
        twice = next((name for name, count in Counter(filter(None, names)).items() if count > 1), None)
        require(twice is None, f"{data} has two rows with {spec.group} {twice!r}; remove one of them")
        self._process = NodeProcess(options, resumes=False)
        self.node, self.sent = self._process.node, self._process.board.sent
        if self.node.id != mark.peer:
            self._process.close()
            needed = f"this node is {self.node.id[:10]}, but {mark.peer[:10]} has made the run"
            raise ConfigError(f"{needed}; give its key with --identity, or start in the same folder")

    async def run(self) -> None:
        """Predict together. `found` has the result."""
        mark, display = self._mark, self._process.display
        async with self._process.up() as node:
            if isinstance(guard := node.guard, AccessGuard) and guard.entries.author:
                guard.appoint(guard.entries.author, guard.entries.managers)  # no course will name others
            await self._listen()
            for address in mark.addresses:
                node.dialler.want_address(address, heard=True)
            role = self._host() if mark.seat else self._guest()
            node.add(role)
            node.dispatch.expecting = False
            await node.members.announce(seat=mark.seat, run=mark.run, grant=mark.grant)
            if not mark.seat:
                display.line("the other parties now run p2pfl predict, each with its own run folder and table")
            await node.run()
        if isinstance(role, PredictingPassiveParty):
            tell_notes(self._rows.notes)
            display.line(f"seat 0 has the predictions of {role.rows} rows")
            return
        whole = np.zeros(len(self._x), np.bool_)
        whole[self._kept[role.common]] = True
        classes = self._model.inputs[mark.seat].kind.classes
        notes = (*self._rows.notes, *unmatched_notes(np.delete(np.array(self._names, object), role.common).tolist()))
        found = predictions(torch.from_numpy(role.scores), classes)
        self.found = PredictedRows(self._rows.cells, found, whole, notes)
        display.line(f"{len(role.common)} of {len(whole)} rows are in all tables")

    async def _listen(self) -> None:
        """Listen at this host's address in a list of --peers, as in the training."""
        options, listed = self._options, self._options.peers or self._mark.peers
        if len(listed) < 2 or self.node.addresses or options.dial_only or options.is_invited:
            return
        if failure := await listen_as_listed(self.node, listed, self._model.config.shape.seats):
            unreached = f"the other hosts cannot reach this one at its address in --peers: {failure}"
            self._process.display.line(f"WARNING: {unreached}")

    def _host(self) -> PredictingPassiveParty:
        part, x = self._model.parts[self._mark.seat], self._x[self._kept]
        if isinstance(part, Trees):
            return PredictingPassiveParty(self._names, sides_of(part, x.numpy()))
        if sizes := self._model.inputs[self._mark.seat].noise:
            used, least = (next(part.parameters())[0] != 0).numpy(), self._model.config.course.columns_per_score
            noisy = noisy_columns(x.double().numpy(), self._names, sizes, used, least, signer_of(self.node))
            x = torch.from_numpy(noisy).float()
        return PredictingPassiveParty(self._names, scores_of(self._scores(x)))

    def _guest(self) -> PredictingActiveParty:
        config, part = self._model.config, self._model.parts[self._mark.seat]
        hosts = range(1, build_topology(config).n)

        async def together(common: Integers, ask: Ask) -> Floats:
            x = self._x[self._kept[common]]
            return await (
                walked(part, x.numpy(), ask) if isinstance(part, Trees) else summed(self._scores(x), hosts, ask)
            )

        return PredictingActiveParty(self._names, hosts, together)

    def _scores(self, x: Tensor) -> Floats:
        with torch.no_grad():
            found: Floats = self._model.parts[self._mark.seat](x)[:, 0].double().numpy()
        return found
