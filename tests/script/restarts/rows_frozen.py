"""Scripts that call `gc.freeze()`, as those do whose loaders fork many workers."""

import gc

from torch.optim import Adam, lr_scheduler

from tests.script.restarts.kit import Recipe


class Frozen(Recipe):
    stop = "gc.freeze"
    stops_at_first_start = True

    def prepare(self):
        self.optimizer = Adam(self.model.parameters(), 0.03)
        self.scheduler = lr_scheduler.ExponentialLR(self.optimizer, 0.7)
        gc.freeze()

    def after_mean(self, number):
        self.scheduler.step()


class FrozenInLocal(Frozen):
    stop = None
    stops_at_first_start = False

    def prepare(self):
        super().prepare()
        self.options = {"local": [self.optimizer, self.scheduler]}
