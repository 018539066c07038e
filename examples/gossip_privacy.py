"""Shows what a curious node in gossip can find out: it computes the others' models, unless noise or sums hide them.

Nine nodes train in the first round, and afterwards only mix. All messages that node 0 receives in four rounds are
linear in the nine models, with weights that everybody knows. On a ring this is enough to compute all models (El Mrini
et al., ICML 2024, https://arxiv.org/abs/2402.10001). With local differential privacy there are more unknowns than
equations. On a torus, node 0 receives the models of its four neighbours directly. With `secagg-hood` it gets only their
sums, and cannot compute any single model.
"""

import numpy as np
import torch

from p2pfl import Setup, from_mapping, prepare
from p2pfl.attacks.reconstruction import solve, view
from p2pfl.attacks.wiretap import Wiretap
from p2pfl.compute.inline import Inline
from p2pfl.link.memory.network import MemoryLink
from p2pfl.privacy.recorded_sums import mean_of_labelled
from p2pfl.rounds.gossip.synchronous import Model
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.world import World
from p2pfl.sums.masked.messages import Masked
from p2pfl.topology.mixing import Matrix
from p2pfl.wire.packet import Packet

NODES, ROUNDS = 9, 4
OWN = {"mode": "ldp", "clip": 1.0, "noise_multiplier": 0.2}
SHARED = {**OWN, "mode": "decor"}  # most of this noise cancels between neighbours


def gossip(family: str, privacy: str, noise: dict[str, object]) -> tuple[Setup, list[Wiretap]]:
    """Run the course. Returns the messages that each node has received."""
    train = {"lr": 0.1, "schedule": "step", "schedule_rounds": 1, "schedule_factor": 0.0}
    course = {"name": "dpsgd", "rounds": ROUNDS, "evaluate_every": ROUNDS, "privacy": privacy}
    topology = {"family": family, "n": NODES}
    setup = prepare(from_mapping({"course": course, "topology": topology, "train": train, "privacy": noise}))
    world = World(NODES, setup.roles, Inline(), setup.config.network)
    taps = {world.peer_id(seat): Wiretap(world.peer_id(seat), Model, Masked) for seat in range(NODES)}

    def watch(link: MemoryLink, packet: Packet) -> None:
        taps[link.remote](link, packet)

    world.memory.watch = watch
    run_virtual(world.run(lambda seconds, seat, event: None))
    return setup, list(taps.values())


def models(setup: Setup, taps: list[Wiretap]) -> tuple[Matrix, Matrix]:
    """The models after the first round, and the models that node 0 knows: its own, and those of its neighbours."""
    vector, initial = setup.learner(0, Inline()).vector, setup.model.initial
    sent, graph = {}, setup.topology.union
    for to, tap in enumerate(taps):
        for sender, message in tap.heard:
            change = vector(message.params) - initial  # the rows of the weights sum to one
            sent[message.round, int(sender[4:]), to] = change.double().numpy()
    learned = [sent[0, seat, graph.neighbors(seat)[0]] for seat in range(NODES)]
    heard = [sent[round, seat, 0] for round in range(ROUNDS) for seat in graph.neighbors(0)]
    return np.stack(learned), np.stack([learned[0], *heard])


def sums(setup: Setup, tap: Wiretap) -> Matrix:
    """The weighted sums of its neighbours that node 0 computes from masked messages, round by round."""
    degree, initial = setup.topology.union.degree(0), setup.model.initial.double().numpy()
    words = [np.frombuffer(heard.message.words["words"], "<u4") for heard in tap.heard]
    totals = [np.sum(words[at : at + degree], axis=0, dtype="<u4") for at in range(0, len(words), degree)]
    means = [mean_of_labelled(total, degree) for total in totals]
    return np.stack([(mean.vector - initial) * mean.weight for mean in means])


def main() -> None:
    torch.set_num_threads(1)
    for family in ("ring", "torus"):
        learned, _ = models(*gossip(family, "plain", {}))
        for name, noise in (("models", {}), ("with ldp", OWN), ("with decor", SHARED)):
            setup, taps = gossip(family, "plain", noise)
            tell(family, name, learned, models(setup, taps)[1], view(setup.topology.union, 0, ROUNDS))
    setup, taps = gossip("torus", "secagg-hood", {})
    known = np.concatenate([learned[:1], sums(setup, taps[0])])
    tell("torus", "with secagg-hood", learned, known, view(setup.topology.union, 0, ROUNDS, summed=True))


def tell(family: str, name: str, learned: Matrix, known: Matrix, weights: Matrix) -> None:
    found = solve(weights, known)
    error = np.linalg.norm(found.inputs[1:] - learned[1:]) / np.linalg.norm(learned[1:])
    print(f"{family}, {name}: solved for {len(found.known) - 1} others, relative error {error:.0e}")


if __name__ == "__main__":
    main()
