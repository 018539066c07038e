"""Runs one script through seeded faults in each topology, and judges what its sites saw by one contract.

    python -m tests.app.topologies.histories star 1 200
    python -m tests.app.topologies.histories star 7 7 --show

plan.py draws the script's choices and the faults, script.py is what the sites run, and trial.py inflicts the faults.
record.py notes what happens. Afterwards, means.py judges the models, calls.py the pooled calls, and ends.py how the run
ends and how long it waits.
"""
