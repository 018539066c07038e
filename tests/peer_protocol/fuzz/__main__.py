"""Tries a range of seeds."""

import logging
import sys
import tempfile
import time
import traceback
from pathlib import Path

import p2pfl
from tests.peer_protocol.fuzz.absences import try_absences
from tests.peer_protocol.fuzz.changes import try_changes
from tests.peer_protocol.fuzz.endless import try_endless
from tests.peer_protocol.fuzz.trial import try_seed


def main(first, last, kind="faults"):
    logging.disable(logging.CRITICAL)
    trial = {"faults": try_seed, "changes": try_changes, "absences": try_absences, "endless": try_endless}[kind]
    failed = []
    for seed in range(first, last + 1):
        with tempfile.TemporaryDirectory() as folder:
            try:
                p2pfl.run_virtual(trial(seed, Path(folder)))
            except Exception:
                failed.append(seed)
                print(f"seed {seed}: {traceback.format_exc(limit=-2)}", flush=True)
    print(f"{last + 1 - first - len(failed)} seeds passed in {time.process_time():.0f} CPU seconds; failed: {failed}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:3]), *sys.argv[3:]))
