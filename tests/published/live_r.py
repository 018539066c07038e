"""Runs R for tests that compare with it. They are skipped without R or one of its packages."""

from __future__ import annotations

import io
import shutil
import subprocess

import pandas as pd
import pytest

_NO_PACKAGE = 77


def r_frame(code: str, data: pd.DataFrame | None = None, packages: tuple[str, ...] = ("survival",)) -> pd.DataFrame:
    """The value of the last expression of `code`, as a table without row names. R knows `data` as `d`."""
    if not shutil.which("Rscript"):
        pytest.skip("needs Rscript")
    lines = [f"if (!require({name}, quietly = TRUE)) quit(status = {_NO_PACKAGE})" for name in packages]
    lines += ["d <- read.csv(file('stdin'), na.strings = '')"] * (data is not None)
    lines += [f"write.csv({{{code}}}, row.names = FALSE)"]
    given = "" if data is None else data.to_csv(index=False)
    done = subprocess.run(["Rscript", "-e", "; ".join(lines)], input=given, capture_output=True, text=True, check=False)
    if done.returncode == _NO_PACKAGE:
        pytest.skip(f"needs R with {', '.join(packages)}")
    assert done.returncode == 0, done.stderr
    return pd.read_csv(io.StringIO(done.stdout))
