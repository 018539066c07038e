"""After most members have restored a backup, all folders tell the same past."""

import asyncio
import shutil

import numpy as np
import pytest

from p2pfl.peer_protocol.member.older_models import older_models_in
from p2pfl.peer_protocol.status.history_file import HistoryReader
from p2pfl.script.peer_backend.recorder import ResultsReplaced
from p2pfl.script.stored.group_model import stored_model
from tests.peer_protocol.folders import round_of
from tests.peer_protocol.members import Hosts

pytestmark = pytest.mark.slow
ROUNDS = 10


class Restore:
    """Four hosts. A round adds 1 before the restore, and 10 after it."""

    def __init__(self, folder, masked):
        self.hosts = Hosts(4, folder / "run", masked=masked, may_be_left_out=True)
        self.backup = folder / "backup"
        self.gain = 1
        self.rounds = 0

    async def script(self, group, number):
        model = {"w": np.zeros(16, np.float32)}
        async for each in group.rounds(model, ROUNDS):
            await asyncio.sleep(10)
            model["w"] += self.gain
            await each.average()
            await group.average(round_of(model["w"]), weight=1, name="w")
            self.rounds = each.number + 1
        return {each["round"]: round(each["value"]) for each in group.history if each["name"] == "w"}

    async def reach(self, rounds, *starting):
        for number in starting:
            self.hosts.start(number, self.script)
        async with asyncio.timeout(2000):
            while self.rounds < rounds:  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(1)
        await asyncio.sleep(2)

    async def run(self, restored, returns_after):
        """Some go back from round 6 to round 2. The last host stays down for a while."""
        await self.reach(2, 0, 1, 2, 3)
        shutil.copytree(self.hosts.folder, self.backup)
        await self.reach(6)
        for number in range(4):
            await self.hosts.kill(number)
        for name in restored:
            shutil.rmtree(self.hosts.folder / name)
            shutil.copytree(self.backup / name, self.hosts.folder / name)
        self.gain, self.rounds = 10, 0
        await self.reach(returns_after, 0, 1, 2)
        await self.reach(ROUNDS, 3)
        return await self.hosts.outcomes()

    def assert_one_past(self, curves):
        past = {0: 0}
        for number, curve in enumerate(curves):
            folder = self.hosts.folder / str(number)
            reader = HistoryReader(folder)
            reader.update()
            stored = {each["round"]: round(each["value"]) for each in reader.history.numbers() if each["name"] == "w"}
            assert stored == curve
            assert (curve[1], curve[2], curve[ROUNDS]) == (1, 2, round_of(stored_model(folder).tensors["w"]))
            models = [(each.rounds, round_of(each.content())) for each in older_models_in(folder)]
            assert all(past.setdefault(rounds, value) == value for rounds, value in [*curve.items(), *models])


@pytest.mark.parametrize(("returns_after", "masked"), [(3, False), (5, False), (6, False), (7, True)])
async def test_those_whose_rounds_were_replaced_say_so_once(returns_after, masked, tmp_path):
    restore = Restore(tmp_path, masked)
    curves = await restore.run("012", returns_after)
    restore.assert_one_past(curves)
    await restore.hosts.run(restore.script)
    losers = {82: 1, 46: 3}[curves[0][ROUNDS]]  # a host that is ahead may bring its past back
    assert [each.first for each in restore.hosts.told(ResultsReplaced)] == ["round 3"] * losers


async def test_an_absence_and_the_restore_of_one_member_replace_nothing(tmp_path):
    restore = Restore(tmp_path, masked=True)
    curves = await restore.run("0", 8)
    restore.assert_one_past(curves)
    assert [curves[3][each] for each in (3, 6, 9)] == [3, 6, 36]
    assert not restore.hosts.told(ResultsReplaced)
