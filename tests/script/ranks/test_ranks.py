"""A site with several ranks is one member."""

import signal

import pytest

from p2pfl import ConfigError, Group
from tests.end_to_end.process import free_port
from tests.modules.jobs import run_job
from tests.preloaded import PRODUCT

pytestmark = [pytest.mark.slow, pytest.mark.sockets]
forked_ranks = pytest.mark.preloaded(
    *PRODUCT, "torch.distributed.checkpoint.state_dict", "torch.distributed.fsdp", "torch.distributed.optim",
    "torch.distributed.tensor.parallel", "p2pfl.script.ranks.entry", "p2pfl.modules.kinds",
)  # fmt: skip


@forked_ranks
@pytest.mark.parametrize(("case", "lacking"), [("plain", []), ("special", ["site0"])], ids=["plain", "special"])
def test_sites_with_fsdp2_ddp_and_one_process_train_wait_and_fail_as_three_members(case, lacking, tmp_path):
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    codes, outputs = run_job("tests.script.ranks.ranked_job", 5, tmp_path, case, *hosts)
    assert codes == [0, 0, 0, -signal.SIGKILL, 0], "\n".join(outputs)
    assert not any("would count" in output for output in outputs)  # it is raised or accepted
    accepting = [file for file in tmp_path.rglob("accepted.txt") if "unsaved_state" in file.read_text()]
    assert [file.relative_to(tmp_path).parts[0] for file in accepting] == lacking, "only these lack a save"
    assert not any("different values" in output for output in outputs)


@forked_ranks
@pytest.mark.parametrize("case", ["groups", "placements"])
def test_shards_copies_and_the_link_of_four_ranks_are_checked(case, tmp_path):
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    codes, outputs = run_job("tests.script.ranks.checked_job", 4, tmp_path, case, *hosts)
    assert codes == [0] * 4, "\n".join(outputs)


EARLY = """
import sys
import p2pfl

with p2pfl.Group(peers=sys.argv[1], listen=sys.argv[1], folder="state", masked=False) as group:
    import torch.distributed as dist

    dist.init_process_group("gloo")
    assert group.sum(5 + dist.get_rank()) == 5
dist.barrier()
dist.destroy_process_group()
"""


def test_ranks_of_torchrun_meet_before_torch_is_loaded(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    (tmp_path / "early.py").write_text(EARLY)
    codes, outputs = run_job("early", 2, tmp_path, f"127.0.0.1:{free_port()}", seconds=100)
    assert codes == [0, 0], "\n".join(outputs)


HISTORY = """
import sys
import torch
import torch.distributed as dist
import p2pfl

def losses(group):
    return [(each["round"], each["value"]) for each in group.history if each["name"] == "loss"]

dist.init_process_group("gloo")
for start, count in ((0, 2), (2, 3)):
    with p2pfl.Group(peers=sys.argv[1], listen=sys.argv[1], folder="state", masked=False) as group:
        assert len(losses(group)) == start
        for round in group.rounds({"w": torch.zeros(2)}, count):
            round.average()
            group.average({"loss": torch.tensor(0.5 * round.number + dist.get_rank())}, weight=1)
            assert losses(group) == [(n + 1, 0.5 * n) for n in range(round.number + 1)]
    histories = [None, None]
    dist.all_gather_object(histories, group.history)
    assert histories[0] == histories[1] and len(group.history) == 2 * count
try:
    with p2pfl.Group(peers=sys.argv[1], listen=sys.argv[1], folder="state", masked=False) as group:
        list(group.rounds({"w": torch.zeros(2)}, 3))
    sys.exit("the finished run has passed for a new one")
except p2pfl.PolicyError as error:
    assert "changed_run" in str(error)
dist.destroy_process_group()
"""


@forked_ranks
def test_all_ranks_have_the_same_history_also_after_a_restart(tmp_path):
    (tmp_path / "history.py").write_text(HISTORY)
    codes, outputs = run_job("history", 2, tmp_path, f"127.0.0.1:{free_port()}", seconds=100)
    assert codes == [0, 0], "\n".join(outputs)


STOPPED = """
import sys
import torch
import torch.distributed as dist
import p2pfl

dist.init_process_group("gloo")
site = dist.get_rank() // 2
for culprit, count, leaves_by_break in ((0, 3, False), (1, 2, False), (1, 3, True)):
    folder = f"state-{culprit}-{count}-{site}"
    model = {"w": torch.ones(2), "mask": torch.ones(8)}
    try:
        with p2pfl.Group(peers=sys.argv[1:], listen=sys.argv[1 + site], folder=folder, masked=False) as group:
            for round in group.rounds(model, count):
                model["w"] += 1
                if (site, round.number) == (culprit, 1):
                    model["mask"][0] = 0
                round.average()
                if leaves_by_break and round.number == 1:
                    break
        sys.exit(f"{folder} has not stopped")
    except p2pfl.PolicyError as error:
        assert error.rules == ("mixed_masks",) and ("another site" in str(error)) == (site != culprit), error
    dist.barrier()
    stored = p2pfl.load_run(folder)
    assert stored["w"].tolist() == [2, 2] and stored["mask"].tolist() == [1] * 8, (folder, stored)
dist.destroy_process_group()
"""


@forked_ranks
def test_a_stop_that_follows_a_mean_reaches_all_ranks_whichever_site_finds_it(tmp_path):
    (tmp_path / "stopped.py").write_text(STOPPED)
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    codes, outputs = run_job("stopped", 3, tmp_path, *hosts, seconds=100)
    assert codes == [0] * 3, "\n".join(outputs)


def test_a_rank_that_cannot_find_the_first_one_is_told_how(tmp_path, monkeypatch):
    address = f"127.0.0.1:{free_port()}"
    options = {"peers": address, "listen": address, "folder": tmp_path, "masked": False}
    with Group(**options):
        monkeypatch.setenv("LOCAL_RANK", "1")
        with pytest.raises(ConfigError, match=r"folder: .* after init_process_group"), Group(**options):
            pass
