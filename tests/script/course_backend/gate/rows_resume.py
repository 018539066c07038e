"""Optimizers and schedules that outlive a round. test_resume.py restarts these scripts."""

import itertools

import torch
from torch.optim import lr_scheduler

from tests.script.course_backend.gate.kit import Script, by_hand


class Scheduled(Script):
    def prepare(self):
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.05, momentum=0.9)
        self.scheduler = lr_scheduler.StepLR(self.optimizer, 1, 0.5)

    def train(self, round):
        for _ in range(3):
            self.backward(self.model)
            self.optimizer.step()
        self.scheduler.step()

    @classmethod
    def check(cls, scripts):
        super().check(scripts)
        if scripts[0].topology != "ring":
            torch.testing.assert_close(scripts[0].model.state_dict(), by_hand(cls), atol=1e-4, rtol=0)


class OptimizerBuiltOnDemand(Scheduled):
    """As a trainer, it keeps the optimizer of its first round, and begins a schedule in each."""

    def prepare(self):
        self.optimizer = None

    def train(self, round):
        self.optimizer = self.optimizer or torch.optim.SGD(self.model.parameters(), 0.05, momentum=0.9)
        self.scheduler = lr_scheduler.LambdaLR(self.optimizer, lambda step: 1 - step)
        super().train(round)


class UnsavableSchedule(Scheduled):
    word = "unsaved_state"
    phrase = "StepLR"

    def train(self, round):
        super().train(round)
        if self.is_culprit:
            self.scheduler.factors = itertools.count()
