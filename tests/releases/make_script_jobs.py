"""Plays two jobs of a script at standing sites. `make.py` starts it with the code and the test kit of a release.

The first job finishes. All services are killed while one site stands in the third round of the second.
"""

import json
import sys
from pathlib import Path

from tests.studies.scripts.kit import ScriptSites


class SampleSites(ScriptSites):
    def founders_address(self):
        return sys.argv[1]


def main():
    with SampleSites(Path.cwd()) as sites:
        finished = sites["anna"].submit_script("fit", ["--lr", "0.3"])
        assert sites["anna"].wait(finished, 100).state == "done"
        killed = sites.held("north", "fold0-2", "--lr", "0.05")
        sites.until(lambda: len(sites["anna"].curves(killed)) == 2)
    Path("jobs.json").write_text(json.dumps({"finished": finished, "killed": killed}))


if __name__ == "__main__":
    main()
