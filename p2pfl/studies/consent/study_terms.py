"""Says in plain words what the approval of a study allows. All that a study covers or logs must be named here."""

from p2pfl.studies.jobs.jobs import StudyProposal
from p2pfl.studies.sites.federation import Federation

__all__ = ["study_terms"]


def study_terms(study: StudyProposal, federation: Federation, min_rows: int) -> tuple[str, ...]:
    """The sentences that a person agrees to."""
    analyst = federation.name_of(study.submitter)
    terms = [
        f"Exact answers rest on your trust in {analyst}. Questions within the study run at once, and several answers "
        "together can show one person's values.",
        "The partner that adds the sums sees the totals of all sites, also those with small counts, which can show "
        "single rows. All partners get the results.",
        "A question may leave out sites. Answers with and without this site show this site's own totals. So can "
        "those without other sites, or a category that few sites have. A question may also ask for its own estimates.",
        f"Answers that differ by fewer than {min_rows} persons, or that fit a person exactly only together, are given "
        "and only logged here. A single answer that fits a person exactly, or whose whole subset is so small, waits "
        "for you or is refused. You can end the study at any time.",
    ]
    unproven = {study.submitter, *study.sites} - {federation.signer.peer_id, *federation.invited}
    if unproven:
        names = ", ".join(sorted(map(federation.name_of, unproven)))
        terms.append(f"Anybody may have made up these members, which have no personal invitation: {names}.")
    return tuple(terms)
