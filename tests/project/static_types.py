"""`make types`: mypy finds no error in the package, and finds the mistakes that users' programs can make.

Each file in `tests/typing/` makes a few mistakes, and marks their lines with `# E: code`. The codes are those of mypy.
One run checks the package and those files, because mypy needs minutes for the package.
"""

import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).parents[2]
FILES = sorted((ROOT / "tests" / "typing").glob("*.py"))
ERROR = re.compile(r"(?P<path>.+?):(?P<line>\d+): error: .*\[(?P<code>[a-z-]+)\]")
MARK = re.compile(r"# E: (?P<codes>[a-z-]+(, [a-z-]+)*)$")


def marked(path: Path) -> set[tuple[int, str]]:
    """The errors that a file says it has: pairs of line and code."""
    return {
        (number, code)
        for number, line in enumerate(path.read_text("utf-8").splitlines(), 1)
        if (mark := MARK.search(line))
        for code in mark["codes"].split(", ")
    }


def problems(output: str, files: Iterable[Path]) -> list[str]:
    """The lines of mypy's output that no mark expects, and a line for each mark that mypy has not confirmed."""
    expected = {(path, number, code) for path in files for number, code in marked(path)}
    found, unexpected = set(), []
    for line in output.splitlines():
        match = ERROR.fullmatch(line)
        error = match and (ROOT / match["path"], int(match["line"]), match["code"])
        if error in expected:
            found.add(error)
        elif ": error: " in line:
            unexpected.append(line)
    missed = sorted(expected - found)
    return unexpected + [f"{path}:{number}: mypy has missed the marked error [{code}]" for path, number, code in missed]


def main() -> None:
    command = [sys.executable, "-m", "mypy", "--no-error-summary", "--no-color-output", "p2pfl", *FILES]
    run = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    if run.returncode != 1 or not run.stdout:  # 1 stands for errors, and the marked ones are always there
        sys.exit(f"mypy has ended with code {run.returncode}:\n{run.stdout}{run.stderr}")
    if lines := problems(run.stdout, FILES):
        sys.exit("\n".join([*lines, run.stderr]))
    print(f"mypy finds no error in p2pfl, and just the marked ones in the {len(FILES)} files of tests/typing")


if __name__ == "__main__":
    main()
