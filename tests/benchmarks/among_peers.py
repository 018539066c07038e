"""Simulates rounds of a large model among peers, and with a fixed server that has the same link as each peer.

It prints the bytes that the busiest node sends in a round, in models, and the virtual seconds of a round. All nodes
train, on four examples each, and have 100 Mbit/s and a latency of 50 ms. 32 peers need about 10 GB of memory.
"""

import argparse
from collections import Counter
from dataclasses import dataclass

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.node.node import Node
from p2pfl.sim.report import Round

ROUNDS = 2
_WEIGHTS_OF_A_UNIT = 64 + 1 + 10  # of a hidden unit, on the digits


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of one round."""

    models: float  # that the busiest node sends
    seconds: float


def cost(coordinator: str, privacy: str, peers: int, weights: int, mbps: float = 100.0) -> Cost:
    """The seconds are those of the last round; the bytes are a mean over all rounds.

    Among peers, all bytes of the run count. For a server, the final model that it hands out does not.
    """
    course = {"name": "fedavg", "rounds": ROUNDS, "server_trains": True, "evaluate": "none"}
    setup = prepare(
        from_mapping(
            {
                "course": course | {"coordinator": coordinator, "privacy": privacy},
                "topology": {"n": peers},
                "partition": {"scheme": "bootstrap", "examples_per_client": 4},
                "model": {"name": "mlp", "hidden": [weights // _WEIGHTS_OF_A_UNIT]},
                "network": {"latency_ms": 50, "uplink_mbps": mbps, "downlink_mbps": mbps, "coordinator_mbps": mbps},
            }
        )
    )
    nodes: list[Node] = []
    sent = Counter[str]()

    def count(_: Round | None = None) -> None:
        for node in nodes:
            sent[node.id] = node.statistics().bytes_sent

    outcome = simulate(setup, Inline(), count, made=lambda seat: nodes.append(seat.node))
    assert [done.participants for done in outcome.rounds] == [peers] * ROUNDS, "an update is missing"
    if coordinator == "elect":
        count()
    before, last = outcome.rounds[-2:]
    model_bytes = 4 * setup.model.layout.numel
    return Cost(max(sent.values()) / ROUNDS / model_bytes, last.virtual_seconds - before.virtual_seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, nargs="+", default=[8, 32])
    parser.add_argument("--privacy", nargs="+", default=["plain", "secagg"])
    parser.add_argument("--weights", type=int, default=10_000_000)
    options = parser.parse_args()
    print("| peers | privacy | busiest peer, models | server, models | among peers, s | star, s | share |")
    for peers in options.peers:
        for privacy in options.privacy:
            among, star = (cost(coordinator, privacy, peers, options.weights) for coordinator in ("elect", "fixed"))
            times = f"{among.seconds:.1f} | {star.seconds:.1f} | {among.seconds / star.seconds:.3f}"
            print(f"| {peers} | {privacy} | {among.models:.2f} | {star.models:.2f} | {times} |", flush=True)


if __name__ == "__main__":
    main()
