"""Load and divide data by functions of your own. A course names them by their path, and so does the command line:

    p2pfl simulate digits --data.source examples/own_data.py:patients --partition.scheme examples/own_data.py:by_age

The same works on hosts. With partition.scheme = "own", each host calls its own function.
"""

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

import p2pfl

Numbers = npt.NDArray[np.float64]
Names = npt.NDArray[np.str_]


def patients(seed: int) -> tuple[Numbers, Names]:
    """Inputs and labels. A function may also return a data frame or a torch `Dataset`."""
    rng = np.random.default_rng(seed)
    age, pressure = rng.uniform(20, 80, 2000), rng.normal(130, 15, 2000)
    risk = (age - 50) / 10 + (pressure - 130) / 10
    return np.stack([age, pressure], axis=1), np.where(risk > 0, "ill", "well")


def batches(seed: int) -> Iterator[tuple[Numbers, Names]]:
    """As many patients as the disk can hold: only one batch is in memory at a time."""
    for number in range(5):
        yield patients(seed + number)


def by_age(x: Numbers, n: int) -> npt.NDArray[np.int64]:
    """The number of a client for each example: the first client has the youngest patients."""
    order = np.argsort(np.argsort(x[:, 0]))
    return order * n // len(x)


def main() -> None:
    for source in ("patients", "batches"):
        settings = {
            "data.source": f"{__file__}:{source}",
            "partition.scheme": f"{__file__}:by_age",
            "course.rounds": 5,
        }
        outcome = p2pfl.simulate("digits", settings=settings)
        print(f"{source}: accuracy {outcome.rounds[-1].metrics['accuracy']:.3f}")


if __name__ == "__main__":
    main()
