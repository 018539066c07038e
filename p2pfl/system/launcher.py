"""Tells whether this process is a rank of a job. This file does not load torch, since a program may do that later."""

import os
import sys

__all__ = ["has_other_ranks", "is_later_rank"]


def has_other_ranks() -> bool:
    """Whether there are ranks to meet: those of a process group or, before there is one, those of torchrun."""
    dist = sys.modules.get("torch.distributed")
    if dist is not None and dist.is_available() and dist.is_initialized():
        return bool(dist.get_world_size() > 1)
    return "TORCHELASTIC_RUN_ID" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1"


def is_later_rank() -> bool:
    """Whether another launcher, such as Lightning's, has started this rank, which cannot meet the first one yet."""
    return os.environ.get("LOCAL_RANK", "0") != "0" and not has_other_ranks()
