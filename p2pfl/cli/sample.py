"""The command `p2pfl sample`: writes a table of made-up patients, or one of real penguins."""

import random
import sys
from dataclasses import dataclass
from pathlib import Path

from p2pfl.errors import ConfigError, require, unknown
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse

__all__ = ["sample_command"]

ISLANDS = ("Biscoe", "Dream", "Torgersen")


@dataclass(frozen=True, slots=True)
class SampleOptions:
    """Write a table of made-up patients, to try p2pfl without data of your own. Each table has other patients."""

    file: Positional[Path]
    """The new table, such as patients.csv."""
    rows: int = 300
    """The number of patients."""
    seed: int | None = None
    """The same number gives the same patients again."""
    penguins: str | None = None
    """Write the real measurements of the Palmer penguins on this island instead: Biscoe, Dream or Torgersen."""


def sample_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(SampleOptions, arguments, "p2pfl sample")
    require(options.rows > 0, f"--rows is {options.rows}; it must be at least 1")
    if options.penguins is not None:
        if (island := options.penguins.title()) not in ISLANDS:
            raise unknown("--penguins", island, ISLANDS)
        text, what, label = penguins(island), f"penguins of {island} Island", "Species"
    else:
        text, what, label = sample_table(options.rows, options.seed), "made-up patients", "diagnosis"
    try:
        with options.file.open("x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        raise ConfigError(f"{options.file} exists already; name another file") from None
    except OSError as error:
        raise ConfigError(f"{options.file} cannot be written ({error.strerror}); name another file") from error
    sys.stdout.write(f"{len(text.splitlines()) - 1} {what} are in {options.file}; the column to predict is {label}\n")
    return 0


def sample_table(rows: int, seed: int | None = None) -> str:
    """A table of made-up patients, as CSV: whether they are ill depends on the other columns, and on chance.

    Without a seed, each call gives other patients.
    """
    rng, lines = random.Random(seed), ["age,pressure,smoker,diagnosis\n"]
    for _ in range(rows):
        age, pressure, smoker = rng.randint(20, 80), rng.randint(95, 175), rng.random() < 0.35
        risk = (age - 50) / 10 + (pressure - 135) / 12 + (1.5 if smoker else -0.8) + rng.gauss(0, 1)
        lines.append(f"{age},{pressure},{'yes' if smoker else 'no'},{'ill' if risk > 0 else 'healthy'}\n")
    return "".join(lines)


def penguins(island: str) -> str:
    """The rows of one island as CSV, as published: with ids, comments and gaps. See data/PENGUINS-LICENSE."""
    import gzip  # noqa: PLC0415 - only the penguins need it
    from importlib.resources import files  # noqa: PLC0415 - slow to import

    header, *rows = gzip.decompress((files("p2pfl.data") / "penguins.csv.gz").read_bytes()).decode().splitlines()
    return "".join(f"{line}\n" for line in (header, *(row for row in rows if f",{island}," in row)))
