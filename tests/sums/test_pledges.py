from random import Random

from p2pfl.journal.journal import Journal
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sum_record import SumRecord


async def test_a_round_writes_no_more_than_an_earlier_one_and_no_basis_is_forgotten(tmp_path):
    def started():
        return Pledges(Journal(disk, "run"), SiteMinimums(record=SumRecord(tmp_path / "sums", "run")))

    disk = SimulatedDisk(Random(0))
    pledges = started()
    sizes = []
    for round in range(100, 140):
        await pledges.give(f"update{round}")
        await pledges.reveal(f"model{round}", "session")
        sizes.append(sum(len(disk.read(name)) for name in disk.names()))
    assert sizes[-1] == sizes[20]
    restarted = started()
    assert restarted.is_used("model100") and "update139" in restarted.given
