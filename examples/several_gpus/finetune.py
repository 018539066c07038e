"""One site fine-tunes a language model with others, in bfloat16, on any number of ranks.

torchrun --standalone --nproc-per-node 2 finetune.py mine.txt --peers a:7700 b:7700 c:7700 --key network.key --shard
"""

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import AutoModelForCausalLM, AutoTokenizer

import p2pfl

STEPS, BATCH, TOKENS, RATE = 4, 4, 64, 3e-4  # a round has so many steps; a batch is that of the whole site


def passages(text: str, model: str) -> torch.Tensor:
    tokens = torch.tensor(AutoTokenizer.from_pretrained(model)(text, verbose=False).input_ids)
    return tokens[: len(tokens) // TOKENS * TOKENS].view(-1, TOKENS)


def batches(data: torch.Tensor, round_number: int) -> torch.Tensor:
    """They follow the round's number, so they are the same on every rank, and after a restart."""
    return data[torch.randint(len(data), (STEPS, BATCH), generator=torch.Generator().manual_seed(round_number))]


def parallel(model: torch.nn.Module, device: torch.device, shard: bool) -> torch.nn.Module:
    if not shard:
        return torch.nn.parallel.DistributedDataParallel(model.to(device))
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for layer in list(model.modules()):
        if type(layer).__name__ in model._no_split_modules:  # the blocks of the transformer
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def main(options: argparse.Namespace) -> None:
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", dist.get_node_local_rank())
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    data = passages(options.text.read_text(encoding="utf-8"), options.model)
    bare = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.bfloat16).train()
    model = parallel(bare, device, options.shard)
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)

    with p2pfl.Group(peers=options.peers, listen=options.listen, network_key=options.key, folder="state") as group:
        for round in group.rounds(model, options.rounds):
            for batch in batches(data, round.number):
                own = batch[rank::ranks].to(device)
                optimizer.zero_grad()
                model(own, labels=own).loss.backward()
                optimizer.step()
            round.average(weight=len(data))  # of the whole site
            print(f"rank {rank}: round {round.number} has {len(group.contributors)} sites", flush=True)

    state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    if rank == 0:
        bare.save_pretrained("model", state_dict=state)
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, help="this site's text")
    parser.add_argument("--peers", nargs="+", required=True, help="the addresses of all sites")
    parser.add_argument("--listen", default=(), help="this site's address, if several sites share a host")
    parser.add_argument("--key", help="the file that `p2pfl key` has made")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--shard", action="store_true", help="use FSDP2 in place of DDP")
    main(parser.parse_args())
