"""The script of every site. Each of its results shows whose values it has.

In round r, site i adds 1 to the entry [r, i] of the model. A pooled value has a column for each site, which only that
site fills: with 1, the round of its call, and the number of rounds in its model.

A server's optimizer would blur these marks. There they are a buffer, which is only averaged, beside one parameter.
"""

import asyncio
from contextlib import suppress

import numpy as np
import torch

import p2pfl
from p2pfl.errors import RoundsAbandoned, SumLost, TooFewMembers
from tests.script.course_backend.histories.plan import ROUNDS
from tests.script.course_backend.histories.record import AFTER, BEFORE, rounds_in


class Script:
    """One run in one start at one site."""

    def __init__(self, plan, site, indexes, note):
        """`indexes`: those of the nodes, by their ids."""
        self._plan = plan
        self._site = site
        self._indexes = indexes
        self._note = note
        self._model = np.zeros((ROUNDS, len(plan.sites)), np.float32)
        self._module = _module_around(self._model) if plan.column.optimizer else None
        self._local = {"rounds": []}
        self._has_left = False

    async def run(self, number):
        name = f"fold-{number}" if self._plan.column.runs else ""
        if number:
            await asyncio.sleep(self._plan.loadings.get(self._site, 0))
        self._note("enters")
        consents = self._site in self._plan.consenting
        async with p2pfl.Group(run=name, patience=self._plan.patience, may_be_left_out=consents) as group:
            if self._plan.pools_before:
                await self._pool(group, BEFORE)
            if self._site or not self._plan.column.is_gossip:  # gossip cannot begin without its first site
                await self._hang_if_due()
            try:
                with suppress(KeyboardInterrupt):
                    await self._loop(group)
            except RoundsAbandoned as error:  # ends.py judges whether it is true; a restart would only repeat it
                self._note("warning", text=str(error))
            self._note_model("left" if self._has_left else "final", local=[*self._local["rounds"]])
            if self._plan.pools_after and not self._has_left:
                await self._pool(group, AFTER)
            if seconds := self._plan.savings.get(self._site):
                await asyncio.sleep(seconds)
            self._note("saved")
        self._note("closed")

    async def _loop(self, group):
        plan = self._plan
        is_leaver = self._site == plan.leaver
        model = self._model if self._module is None else self._module
        async for each in group.rounds(model, ROUNDS, local=[self._local] if plan.has_local else []):
            self._note_model("round", round=each.number, local=[*self._local["rounds"]])
            await asyncio.sleep(plan.trainings[self._site])
            await self._hang_if_due()
            if is_leaver and each.number > 0:
                self._has_left = True
                raise KeyboardInterrupt
            has_mean = await self._average(group, each)
            result = await self._pool(group, each.number, has_mean)
            if is_leaver and not plan.is_interrupted:
                self._has_left = True
                break
            if self._should_stop(result):
                self._note_model(plan.stop, round=each.number)
                if plan.stop == "break":
                    break
                await group.finish()
                self._note_model("finished", round=each.number)

    async def _hang_if_due(self):
        fault = self._plan.hang
        now = asyncio.get_running_loop().time()
        if fault is not None and self._site in fault.nodes and fault.begin <= now < fault.end:
            self._note("hangs")
            await asyncio.sleep(fault.end - now)

    def _should_stop(self, result):
        if result is None or self._site not in self._plan.stoppers:
            return False
        return round(result[2].sum()) >= self._plan.stop_after

    async def _average(self, group, each):
        """Returns False if the mean is lost, so that the site has kept its own model."""
        self._model[each.number, self._site] += 1
        if self._module is not None:
            self._module.parameter.data += (1 + self._site) * (1 + each.number)
        self._local["rounds"].append(each.number)
        self._note_model("trained", round=each.number)
        trained = self._model.copy()
        await each.average(self._plan.weights[self._site])
        if not (each.counted or self._plan.column.is_gossip) and np.array_equal(self._model, trained):
            self._note_model("lost", round=each.number)
            return False
        self._note_model("mean", round=each.number, contributors=self._contributors(group), counted=each.counted)
        return True

    async def _pool(self, group, number, has_mean=True):
        """Makes a sum outside of the loop, and a weighted mean within it. Returns None if the call has no result."""
        model = self._model.copy()
        if not has_mean:  # the site's own training does not count as a round
            model[number] = 0
        value = np.zeros((3, len(self._plan.sites)))
        value[:, self._site] = 1, number, rounds_in(model)
        self._note("called", round=number, model=model)
        try:
            if number in (BEFORE, AFTER):
                result = await group.sum(value, name=f"count {number}")
            else:
                result = await group.average(value, self._plan.weights[self._site], name="loss")
        except (SumLost, TooFewMembers) as error:
            self._note("refused", round=number, text=repr(error))
            return None
        named = self._contributors(group)
        if not named:
            self._note("empty", round=number, result=result.copy())
            return None
        self._note("pooled", round=number, model=model, result=result.copy(), contributors=named, counted=group.counted)
        return result

    def _contributors(self, group):
        return {self._indexes[each] for each in group.contributors}

    def _note_model(self, kind, **facts):
        parameter = None if self._module is None else self._module.parameter.item()
        self._note(kind, model=self._model.copy(), parameter=parameter, **facts)


def _module_around(marks):
    module = torch.nn.Module()
    module.parameter = torch.nn.Parameter(torch.zeros(1))
    module.register_buffer("marks", torch.from_numpy(marks))  # both have the same memory
    return module
