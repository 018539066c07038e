"""A client keeps its personal model of the best round over a restart."""

from random import Random

import torch

from p2pfl.algorithms.personal.ditto import DITTO, DittoSettings
from p2pfl.journal.journal import Journal
from p2pfl.rounds.server.best_personal import PersonalBest
from p2pfl.rounds.server.client import Trainer
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.topology.families import build
from tests.rounds.kit import Played


async def test_the_best_model_is_read_from_the_journal():
    learner, disk = Played(DITTO, DittoSettings(), build("star", 3)).learner(1), SimulatedDisk(Random(0))
    best = learner.model.initial + 1
    await Trainer(learner, 0, Journal(disk, "run")).keep_best(None, 0, learner.tensors(best))
    restarted = Trainer(learner, 0, Journal(disk, "run"))
    PersonalBest(restarted)
    assert torch.equal(restarted.state()["personal-best"], best)
