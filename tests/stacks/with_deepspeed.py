"""DeepSpeed in a loop of one's own."""

import deepspeed
import torch
import torch.distributed as dist

from tests.stacks.digits import BATCH, RATE, ROUNDS, SIZES, Classifier, batches

# The ranks then talk over gloo, and nothing has to be compiled.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False


def federated(group, site, **config):
    model = Classifier()
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    config |= {"train_batch_size": BATCH, "gradient_clipping": 0}
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    mine = slice(dist.get_rank(), None, dist.get_world_size())
    with group as entered:
        for round in entered.rounds(model if site == 1 else engine, ROUNDS):  # a user may pass either
            for x, y in batches(site):
                engine.backward(engine(x[mine], y[mine])["loss"])
                engine.step()
            round.average(weight=SIZES[site])
    return model.state_dict()


def by_hand(site, **config):
    """Plain torch with master weights, so that the oracle cannot share a mistake about those of DeepSpeed."""
    model = Classifier().to(torch.bfloat16 if "bf16" in config else torch.float32)
    masters = {name: each.detach().float().clone() for name, each in model.named_parameters()}
    optimizer = torch.optim.AdamW(masters.values(), RATE)
    if "zero_optimization" not in config:  # DeepSpeed then begins with an empty step, which Adam counts
        for each in masters.values():
            each.grad = torch.zeros_like(each)
        optimizer.step()

    def train():
        for x, y in batches(site):
            model.load_state_dict(masters)
            model.zero_grad()
            model(x, y)["loss"].backward()
            for name, each in model.named_parameters():
                masters[name].grad = each.grad.float()
            optimizer.step()

    return masters, train
