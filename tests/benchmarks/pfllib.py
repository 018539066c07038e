"""`fedper`, `fedrep` and `ditto` beside PFLlib's own programs, on one Dirichlet split of Fashion-MNIST.

    python -m tests.benchmarks.pfllib FOLDER [--images 3000] [--rounds 10] [--alpha 0.1]

FOLDER is a checkout of https://github.com/TsingZ0/PFLlib, whose `system/main.py` runs unchanged. It needs the packages
h5py, calmsize, matplotlib and scikit-learn. Both sides get the same rows, first weights and settings, but draw their
own batches. The command exits with 1 if they end more than two points apart.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

import p2pfl
from p2pfl.data.files import find_idx

CLIENTS = 10
BATCH_SIZE = 10
LR = 0.005
PULL = 0.1
LARGEST_GAP = 0.02
_LEAST_IMAGES = 40  # of a client, as in PFLlib's own splits
_DRAWS = 1000
_UNUSED = ("torchvision", "cvxpy")
"""PFLlib imports these for other models and algorithms. Empty modules take their place, so they need no installing."""


class Pairing(NamedTuple):
    """An algorithm's name in PFLlib, and the settings that make both sides do the same."""

    their_name: str
    their_options: tuple[str, ...]
    settings: Mapping[str, float]


PAIRINGS = {
    "fedper": Pairing("FedPer", (), {}),
    "fedrep": Pairing("FedRep", ("--plocal_epochs=1",), {"course.head_epochs": 1}),
    "ditto": Pairing("Ditto", ("--plocal_epochs=1", f"--mu={PULL}"), {"course.pull": PULL}),
}


class ClientImages(NamedTuple):
    """The images of a client: three quarters for training, and a quarter for testing."""

    x: Tensor
    y: Tensor
    test_x: Tensor
    test_y: Tensor


def first_model() -> nn.Module:
    """The CNN of McMahan et al. With this seed, it has the weights with which PFLlib starts."""
    torch.manual_seed(0)
    return nn.Sequential(
        *(nn.Conv2d(1, 32, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(32, 64, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(1024, 512), nn.ReLU(), nn.Linear(512, 10)),
    )


def dirichlet_rows(labels: Tensor, alpha: float, draw: np.random.Generator) -> list[Tensor]:
    """The rows of each client, in a random order. Each class is divided by shares from a Dirichlet distribution."""
    for _ in range(_DRAWS):
        shares = draw.dirichlet([alpha] * CLIENTS, size=10)
        owners = np.array([draw.choice(CLIENTS, p=shares[label]) for label in labels.tolist()])
        rows = [torch.from_numpy(draw.permutation(np.flatnonzero(owners == client))) for client in range(CLIENTS)]
        if min(map(len, rows)) >= _LEAST_IMAGES:
            return rows
    sys.exit(f"--images is {len(labels)}, which leaves some client fewer than {_LEAST_IMAGES}; raise it")


def split(folder: Path, count: int, alpha: float, seed: int) -> list[ClientImages]:
    """Divide the first `count` images. Pixels range from -1 to 1, as in PFLlib."""
    images, labels = find_idx(folder, "train")
    x = torch.tensor(images[:count]).unsqueeze(1) / 127.5 - 1
    y = torch.tensor(labels[:count]).long()
    clients = []
    for rows in dirichlet_rows(y, alpha, np.random.default_rng(seed)):
        train, test = rows.tensor_split([len(rows) * 3 // 4])
        clients.append(ClientImages(x[train], y[train], x[test], y[test]))
    return clients


def write_for_pfllib(home: Path, clients: list[ClientImages]) -> None:
    """Write the files that PFLlib reads if it is started in `home / "system"`."""
    (home / "system").mkdir()
    for name in _UNUSED:
        (home / "system" / f"{name}.py").touch()
    for number, client in enumerate(clients):
        for part, x, y in (("train", client.x, client.y), ("test", client.test_x, client.test_y)):
            folder = home / "dataset" / "FashionMNIST" / part
            folder.mkdir(parents=True, exist_ok=True)
            np.savez(folder / f"{number}.npz", data=np.array({"x": x.numpy(), "y": y.numpy()}))


def by_pfllib(program: Path, home: Path, pairing: Pairing, rounds: int) -> tuple[float, float]:
    """The accuracy of PFLlib's personal models at the start, and after so many rounds.

    PFLlib counts rounds from 0 and evaluates before it trains. So its round `rounds` shows that many trainings.
    """
    options = [
        *("--device=cpu", "--dataset=FashionMNIST", "--model=CNN", f"--algorithm={pairing.their_name}"),
        *(f"--num_clients={CLIENTS}", f"--batch_size={BATCH_SIZE}", f"--local_learning_rate={LR}", "--local_epochs=1"),
        *(f"--global_rounds={rounds}", f"--eval_gap={rounds}", *pairing.their_options),
    ]
    path = os.pathsep.join(filter(None, (str(home / "system"), os.environ.get("PYTHONPATH"))))
    ended = subprocess.run(
        [sys.executable, "-B", str(program), *options],
        cwd=home / "system",
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    if ended.returncode:
        sys.exit(ended.stderr)
    first, last = re.findall(r"personalized models\n.*\nAveraged Test Accuracy: (\S+)", ended.stdout)
    return float(first), float(last)


def accuracy(model_of: Callable[[int], nn.Module], clients: list[ClientImages]) -> float:
    """The share of all test images that their own client's model gets right. Clients count from 1."""
    with torch.no_grad():
        hits = [model_of(seat)(each.test_x).argmax(1) == each.test_y for seat, each in enumerate(clients, 1)]
    return torch.cat(hits).float().mean().item()


def by_p2pfl(name: str, clients: list[ClientImages], rounds: int) -> float:
    """The accuracy of the personal models that p2pfl delivers."""
    settings = {
        "topology.n": CLIENTS + 1,
        "partition.scheme": "own",
        "data.labels": [str(label) for label in range(10)],
        "data.standardise": False,
        "course.evaluate_every": rounds,
        "train.lr": LR,
        "train.batch_size": BATCH_SIZE,
        "train.epochs": 1,
        "train.drop_last": True,
        **PAIRINGS[name].settings,
    }
    data = {seat: tuple(client) for seat, client in enumerate(clients, 1)}
    outcome = p2pfl.simulate(model=first_model(), data=data, algorithm=name, rounds=rounds, settings=settings)
    return accuracy(outcome.module, clients)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="a checkout of PFLlib")
    parser.add_argument("--fashion-mnist", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
    parser.add_argument("--algorithms", nargs="+", choices=PAIRINGS, default=[*PAIRINGS])
    parser.add_argument("--images", type=int, default=3000)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--alpha", type=float, default=0.1, help="of the Dirichlet distribution")
    parser.add_argument("--seed", type=int, default=0, help="of the split")
    options = parser.parse_args()
    program = options.folder.resolve() / "system" / "main.py"
    if not program.is_file():
        parser.error(f"{program} does not exist; give the folder of a checkout of PFLlib")
    clients = split(options.fashion_mnist, options.images, options.alpha, options.seed)
    untrained = accuracy(lambda seat: first_model(), clients)
    print(f"Training images of the clients: {[len(client.y) for client in clients]}\n")
    print("| algorithm | PFLlib | p2pfl | difference |\n|---|---:|---:|---:|")
    gaps = []
    with tempfile.TemporaryDirectory() as home:
        write_for_pfllib(Path(home), clients)
        for name in options.algorithms:
            first, theirs = by_pfllib(program, Path(home), PAIRINGS[name], options.rounds)
            if abs(first - untrained) > 1e-4:
                sys.exit(f"PFLlib starts at {first:.4f} and p2pfl at {untrained:.4f}; adapt first_model to its CNN")
            ours = by_p2pfl(name, clients, options.rounds)
            gaps.append(abs(ours - theirs))
            print(f"| `{name}` | {theirs:.3f} | {ours:.3f} | {ours - theirs:+.3f} |", flush=True)
    return int(max(gaps) > LARGEST_GAP)


if __name__ == "__main__":
    sys.exit(main())
