"""Runs one script through seeded faults in each topology, and judges what its sites saw by one contract.

    python -m tests.script.course_backend.histories star 1 200
    python -m tests.script.course_backend.histories star-runs 7 7 --show

The columns that end in `-runs`, and those that are named after an algorithm, add runs in a row, `patience=`, a restart
of all sites and a full disk. In `mixed`, a masked star, some sites or none consent to being left out, and one may be a
newcomer. In all other columns, all sites consent. `endless` is a star without a count; endless.py has all of it.
In those that end in `-restored`, the server restores a backup, and a site may die within the first mean.

plan.py draws the script's choices and the faults, script.py is what the sites run, and server.py their server.
trial.py inflicts the faults, and acts as the operator. record.py notes what happens. Afterwards, means.py judges the
models, optimizers.py the steps of a server with a state, calls.py the pooled calls, returns.py what a site gets after
an outage, absences.py whom the masked sums show, and ends.py how the runs end and how long they wait.
"""
