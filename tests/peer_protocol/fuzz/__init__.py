"""Runs a `Group` through scripts, speeds and faults that follow from a seed.

Each value names its member and its call, so a result shows what is in it. `python -m tests.peer_protocol.fuzz FIRST
LAST` tries a range of seeds.

plan.py draws the settings, script.py is what the members run, and trial.py inflicts the faults. record.py notes what
happens. Afterwards, contents.py checks the values in each sum, attendance.py who is in it, and notices.py what the
members were told.

With `changes` after LAST, a seed draws what operators do to a long run instead. changes.py makes those changes, and
fleet.py has the sites, their script and the checks.

The sites of both kinds consent to being left out. With `absences` after LAST, none, some or all do, and absences.py
has the members of each sum judged. With `endless`, endless.py does the same to a loop without a count, whose sites are
also quiet, have bad updates, leave and retire.
"""
