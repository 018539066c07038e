"""Judges the masked sums of a run in which not all sites have consented to being left out."""

from tests.script.course_backend.histories.record import Breach
from tests.sums.absences.judge import shown_sites


def judge_absences(record):
    """A sum counts once any site has helped to reveal it, so the lost ones count too."""
    plan = record.plan
    sums = record.of("reveals")
    if plan.column.mixes_consent and record.of("mean") and not sums:
        yield Breach("the sums are not recorded", record.of("mean")[0])
    left_out = {note.site for note in record.of("hangs")}  # the others' operators consent in its place
    if shown := shown_sites([note.contributors for note in sums], plan.consenting | left_out):
        yield Breach("the sums show a site without consent", sums[-1], f"nodes {shown}")
    if not plan.consenting:
        for note in record.of("error", "refused"):
            if not any(fault.kind == "disk" for fault in plan.faults):
                yield Breach("a fault costs more than time", note)
