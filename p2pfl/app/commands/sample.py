"""The command `p2pfl sample`: writes a table of made-up patients, or one of real penguins."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pfl.data.generated.sample_table import sample_table
from p2pfl.data.published.penguins import ISLANDS, penguins
from p2pfl.errors import ConfigError, require

__all__ = ["sample_command"]


def sample_command(arguments: list[str]) -> int:
    """Write a table of made-up patients, to try p2pfl without data of your own. Each table has other patients.
    With --penguins, write the real measurements of the penguins on one island."""
    parser = argparse.ArgumentParser("p2pfl sample", description=sample_command.__doc__)
    parser.add_argument("file", type=Path, help="the new table, such as patients.csv")
    parser.add_argument("--rows", type=int, default=300, help="the number of patients; by default 300")
    parser.add_argument("--seed", type=int, help="the same number gives the same patients again")
    parser.add_argument("--penguins", choices=ISLANDS, type=str.title, help="the Palmer penguins of this island")
    options = parser.parse_args(arguments)
    require(options.rows > 0, f"--rows is {options.rows}; it must be at least 1")
    if options.penguins:
        text, what, label = penguins(options.penguins), f"penguins of {options.penguins} Island", "Species"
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
