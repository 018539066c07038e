"""Runs R for tests that compare with it. They are skipped without R or one of its packages."""

import atexit
import shutil
import subprocess
import tempfile
from functools import cache
from pathlib import Path

import pandas as pd
import pytest

_SERVER = """
orders <- file("stdin", "r")
while (length(script <- readLines(orders, 1)) && nzchar(script)) {
    before <- options()
    run <- function() { capture.output(source(script, local = new.env(), chdir = TRUE)); "done" }
    said <- tryCatch(run(), packageNotFoundError = function(e) "no package", error = conditionMessage)
    options(before)
    writeLines(encodeString(said))
    flush(stdout())
}
"""


@cache
def _session() -> subprocess.Popen[str]:
    """One R for all tests, because it takes seconds to load its packages. It answers each script with a line."""
    process = subprocess.Popen(["Rscript", "-e", _SERVER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    atexit.register(process.communicate, "\n")  # a forked worker may hold the pipe open
    return process


def r_frame(code: str, data: pd.DataFrame | None = None, packages: tuple[str, ...] = ("survival",)) -> pd.DataFrame:
    """The value of the last expression of `code`, as a table without row names. R knows `data` as `d`."""
    if not shutil.which("Rscript"):
        pytest.skip("needs Rscript")
    lines = [f"library({name}, quietly = TRUE)" for name in packages]
    with tempfile.TemporaryDirectory() as folder:
        if data is not None:
            data.to_csv(Path(folder, "data.csv"), index=False)
            lines.append("d <- read.csv('data.csv', na.strings = '')")
        lines.append(f"write.csv({{{code}}}, 'result.csv', row.names = FALSE)")
        (script := Path(folder, "script.R")).write_text("\n".join(lines), "utf-8")
        print(script, file=_session().stdin, flush=True)
        if (said := _session().stdout.readline().strip()) == "no package":
            pytest.skip(f"needs R with {', '.join(packages)}")
        assert said == "done", said
        return pd.read_csv(Path(folder, "result.csv"))
