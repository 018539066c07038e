"""One rank of a site: runs a script, and leaves its final weights and p2pfl's messages in the working directory."""

import importlib
import json
import logging
import os
import sys

import torch.distributed as dist
from safetensors.torch import save_file

import p2pfl
from p2pfl.errors import UserError


def main(script, options, site, hosts):
    rank = os.environ["RANK"]
    messages = logging.FileHandler(f"{rank}.messages", encoding="utf-8")
    messages.setLevel(logging.WARNING)
    log = logging.getLogger("p2pfl")
    log.addHandler(messages)
    log.addHandler(logging.StreamHandler())
    log.setLevel(logging.INFO)
    federated = importlib.import_module(f"tests.stacks.{script}").federated
    # The oracle counts every site in every round, so a busy machine must not make one late.
    group = p2pfl.Group(peers=hosts, listen=hosts[site], folder="state", masked=True, patience=300)
    try:
        weights = federated(group, site, **options)
    except UserError as error:
        log.error("%s", error)
        raise
    save_file({name: each.detach().clone() for name, each in weights.items()}, f"{rank}.safetensors")
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
