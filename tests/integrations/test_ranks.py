"""The trainers on two ranks, with LoRA in bfloat16. See ranks.py."""

import asyncio
import os
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from p2pfl import Group
from tests.end_to_end.process import free_port

pytestmark = [pytest.mark.sockets, pytest.mark.slow, pytest.mark.filterwarnings("ignore::FutureWarning")]


@pytest.mark.timeout(400)
@pytest.mark.preloaded("lightning.pytorch", "peft", "transformers.trainer", "transformers.models.llama.modeling_llama")
@pytest.mark.parametrize("way", ["transformers-ddp", "transformers-fsdp2", "lightning-ddp", "lightning-fsdp2"])
async def test_two_ranks_are_one_site_and_end_with_the_common_weights(way: str, tmp_path: Path) -> None:
    from tests.integrations.ranks import EXAMPLES, ROUNDS, hosts_of, language_model, save_base

    save_base(tmp_path)
    ports = [str(free_port()) for _ in range(3)]
    job = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": "0", "TORCHELASTIC_RUN_ID": "test"}
    job |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GLOO_SOCKET_IFNAME": "lo"}
    model = language_model(tmp_path)

    async def run_rank(rank: str) -> None:
        environment = os.environ | job | {"RANK": rank, "LOCAL_RANK": rank, "OMP_NUM_THREADS": "1"}
        command = [sys.executable, "-m", "tests.integrations.ranks", str(tmp_path), way, *ports]
        process = await asyncio.create_subprocess_exec(*command, env=environment, cwd=Path(__file__).parents[2])
        try:
            assert await process.wait() == 0
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(run_rank("0"))
        tasks.create_task(run_rank("1"))
        hosts = hosts_of(ports)
        async with Group(peers=hosts, listen=hosts[1], masked=False, accept="large_update") as group:
            async for each in group.rounds(model, ROUNDS):
                for weight in adapters(model).values():
                    weight.data += 8
                await each.average(EXAMPLES)
                assert len(group.contributors) == 2

    common = adapters(model)
    finals = [load_file(tmp_path / f"{way}-{rank}.safetensors") for rank in "01"]
    for final in [*finals, last_checkpoint(tmp_path / way)]:
        for name, weight in common.items():
            assert torch.equal(final[name], weight), name
    for weight in common.values():
        assert weight.mean().item() == pytest.approx(ROUNDS * 8 / 2, abs=1)  # with half the examples, it is 16


def adapters(model: Any) -> dict[str, Any]:
    return {name: weight for name, weight in model.named_parameters() if weight.requires_grad}


def last_checkpoint(folder: Path) -> dict[str, Any]:
    """Its weights, under the model's names."""
    if (folder / "last.ckpt").exists():
        state = torch.load(folder / "last.ckpt")["state_dict"]  # noqa: TID251 - our own file
        return {name.removeprefix("model."): weight for name, weight in state.items()}
    state = load_file(folder / "checkpoint-6/adapter_model.safetensors")
    return {name.replace(".weight", ".default.weight"): weight for name, weight in state.items()}
