"""Holds the final design of a running job against the rules of a site, and against its earlier answers."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.names import listed
from p2pfl.data.site_table import Counts, Numbers
from p2pfl.host.monitoring.words import counted
from p2pfl.studies.jobs.objections import Objection
from p2pfl.studies.jobs.runner import LocalJob
from p2pfl.studies.rows.row_record import RowSets
from p2pfl.studies.rows.served_data import ServedData
from p2pfl.tables.sums.supported import DesignFindings

__all__ = ["DesignReview", "review_design"]


@dataclass(frozen=True, eq=False)
class DesignReview:
    """The reasons to ask a person before anything is added on a design, and all that the site then records of it."""

    objections: tuple[Objection, ...]
    sets: RowSets
    columns: Numbers

    def record(self, data: ServedData) -> None:
        """Save it before the site adds. Raises JournalError."""
        data.rows.add(self.sets)
        data.span.add(self.columns)


def review_design(
    found: DesignFindings, local: LocalJob, prepared: RowSets, data: ServedData, approved: int
) -> DesignReview:
    """Judge a design. `prepared`: the sets of rows that the site has accepted with the job.

    `approved`: the rows of which a person has already agreed that this job can show them, with earlier answers.
    """
    least, owners = data.rules.policy.rows, data.owners(prepared)
    sets = replace(prepared, sets={data.bitmap(rows): name for name, rows in _sets(found, least)}, edits={})
    columns = np.zeros((len(owners), 0))
    if vectors := list(islice(_vectors(found, len(owners)), data.span.width)):
        columns = np.column_stack(vectors)
    objections = [*_of_one_answer(found, least), *_of_own_estimates(found, local)]
    objections += data.rows.design_objections(sets, prepared.sets, approved)
    together = data.span.newly_fitted(columns, owners)
    together[found.origins[found.fitted_alone]] = False  # this answer alone was judged with the other sites' rows
    if least > 1 and data.bitmap(np.flatnonzero(together)) & ~approved:
        persons = _persons(owners, together)
        shown = f"with earlier answers, it fits {counted(persons, 'person')} exactly, which can show their values"
        objections.append(Objection("min_rows", shown, "logged", persons))
    return DesignReview(tuple(objections), sets, columns)


def _persons(owners: Counts, rows: NDArray[np.bool_]) -> int:
    return len(np.unique(owners[rows]))


def _of_one_answer(found: DesignFindings, least: int) -> Iterator[Objection]:
    if least <= 1:
        return
    if persons := _persons(found.owners, found.fitted):
        exact = (
            f"the answer fits {counted(persons, 'person')} of this site exactly, since some combination of its terms "
            "or columns is nearly zero for everybody else; it can show their values"
        )
        yield Objection("min_rows", exact, "waits", persons)


def _of_own_estimates(found: DesignFindings, local: LocalJob) -> Iterator[Objection]:
    if found.own and not local.policy.site_statistics:
        own = f"only this site's rows decide a part of the answer about {listed(found.own)}, so it shows its own values"
        yield Objection("site_statistics", own, "covered")


def _sets(found: DesignFindings, least: int) -> Iterator[tuple[str, Counts]]:
    """The rows of each block, and of each flag in it. Small ones are judged with the rows of all sites instead."""
    for block in found.added.blocks:
        chosen = [(f"the rows of {block.name}", block.rows)]
        for column in block.values.T if len(block.rows) else ():
            is_set = column == column.max()
            if (is_set | (column == column.min())).all():
                chosen.append((f"the rows of one term of {block.name}", block.rows[is_set]))
        for name, rows in reversed(chosen):
            if len(np.unique(found.owners[rows])) >= least:
                yield name, found.origins[rows]


def _vectors(found: DesignFindings, size: int) -> Iterator[Numbers]:
    """The columns as they are added, over all rows of the data. The first of each block come first."""
    blocks = found.added.blocks
    for place in range(max(each.values.shape[1] for each in blocks)):
        for block in (each for each in blocks if place < each.values.shape[1]):
            vector = np.zeros(size)
            vector[found.origins[block.rows]] = block.values[:, place] * (1 if block.weights is None else block.weights)
            yield vector
