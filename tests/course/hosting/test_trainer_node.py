"""A host. What hosts do together is in tests/end_to_end/test_end_to_end.py, with real processes."""

import asyncio
from pathlib import Path

import pytest

from p2pfl.course.compute_options import ComputeOptions
from p2pfl.course.hosting.options import LocalData, NodeOptions, host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.runs.run_folder import unfinished
from p2pfl.errors import ConfigError, IdentityError

DIGITS = str(Path(__file__).parents[3] / "examples" / "digits.toml")


def options(tmp_path: Path, **more: object) -> NodeOptions:
    given = {"peers": ("127.0.0.1:1",), "unmasked": True, **more}
    return NodeOptions(identity=tmp_path / "identity.key", **given)  # type: ignore[arg-type]  # by name


@pytest.mark.slow
@pytest.mark.sockets
async def test_who_was_killed_after_its_report_tells_it_again_and_then_begins_anew(tmp_path: Path) -> None:
    """By the same command, though nobody is left."""

    def hub() -> TrainerNode:
        places = ["--identity", str(tmp_path / "hub.key"), "--runs", str(tmp_path / "hub"), "--track", "tensorboard"]
        places.append("--unmasked")
        return TrainerNode(
            *host_command(["--course", DIGITS, "--topology.n", "2", "--course.rounds", "1", "--listen", ":0", *places])
        )

    async with asyncio.timeout(60):
        leading = hub()
        leads = asyncio.create_task(leading.run())
        while not leading.node.addresses:
            await leading.node.change()
        other = options(tmp_path, runs=tmp_path / "other", peers=tuple(leading.node.addresses))
        joined = await TrainerNode(other, None, LocalData()).run()
        report = (joined.path / "report.json").read_bytes()
        assert (await TrainerNode(other, None, LocalData()).run()).path == joined.path
        assert (joined.path / "report.json").read_bytes() == report
        first = await leads
        assert len(list(first.path.glob("events.out.tfevents.*"))) == 1
        again = await hub().run()
        assert again.path == first.path
        again.end()
        assert unfinished(tmp_path / "hub", leading.node.id) is None


def test_what_cannot_work_is_refused_before_anything_is_opened(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--compute 'gpu' is unknown; it must be one of auto, cohort, inline"):
        TrainerNode(options(tmp_path, compute=ComputeOptions("gpu")), None, LocalData())
    with pytest.raises(ConfigError, match="trust is 'friends'; it must be one of"):
        TrainerNode(options(tmp_path, trust=("friends",)), None, LocalData())
    with pytest.raises(IdentityError, match=r"nowhere\.key"):
        TrainerNode(options(tmp_path, network_key=tmp_path / "nowhere.key"), None, LocalData())
