"""Tries a range of seeds in one topology."""

import argparse
import gc
import sys
import time

from tests.script.course_backend.histories.endless import ServiceTrial, draw_service, judge_service
from tests.script.course_backend.histories.plan import COLUMNS, draw_plan
from tests.script.course_backend.histories.trial import Trial, judge


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topology", choices=[*COLUMNS, "endless"])
    parser.add_argument("first", type=int)
    parser.add_argument("last", type=int)
    parser.add_argument("--show", action="store_true", help="print every step of each history")
    options = parser.parse_args()
    seeds = range(options.first, options.last + 1)
    failed = []
    gc.disable()  # each simulation collects at its end
    for seed in seeds:
        gc.freeze()  # the modules that are loaded by now
        if options.topology == "endless":
            record = ServiceTrial(draw_service(seed)).run()
            breaches = judge_service(record)
        else:
            record = Trial(draw_plan(options.topology, seed)).run()
            breaches = judge(record)
        if options.show:
            print(record)
        if breaches or options.show:
            print(f"seed {seed}: {record.plan}", *breaches, sep="\n    ", flush=True)
        if breaches:
            failed.append(seed)
    print(f"{len(seeds) - len(failed)} seeds passed in {time.process_time():.0f} CPU seconds; failed: {failed}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
