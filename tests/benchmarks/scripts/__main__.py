"""Measures simulated scripts: their cost beside Flower's simulation, their predictions, and a long run. Linux only.

Exit code 1: an aim was missed, or a run failed.
"""

import argparse
import os
import signal
import sys
import tempfile

from tests.benchmarks.scripts import against_flower, against_threads, links, week


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.benchmarks.scripts", description=__doc__)
    parts = parser.add_subparsers(required=True)
    for name, module in (("flower", against_flower), ("threads", against_threads), ("links", links), ("week", week)):
        part = parts.add_parser(name, help=module.__doc__.splitlines()[0], description=module.__doc__)
        module.add_options(part)
        part.set_defaults(run=module.run)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="p2pfl-bench-") as bytecode:
        # Where the libraries have no bytecode, each process would compile them, and Flower has more processes.
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        os.environ["PYTHONPYCACHEPREFIX"] = bytecode
        misses = options.run(options)
    for miss in misses:
        print(f"MISSED: {miss}")
    return int(bool(misses))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C, which ends the measured processes too
    sys.exit(main())
