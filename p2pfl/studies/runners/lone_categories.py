"""Counts the sites behind each category. Masks do not hide the totals of a category that only one or two sites have."""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfl.data.names import matches, value_key
from p2pfl.data.site_table import SiteTable
from p2pfl.data.specs import DataSpec
from p2pfl.errors import CourseError
from p2pfl.node.node import Node
from p2pfl.sums.exact.adder import SumAdder
from p2pfl.sums.exact.contributor import Contributor
from p2pfl.sums.protocols.exact import Summand
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.tables.methods.questions import MAX_CATEGORIES, SiteNames
from p2pfl.tables.methods.subset_levels import open_levels
from p2pfl.text import name_key

__all__ = ["CATEGORIES", "CountingAdder", "serve_categories"]

CATEGORIES = "/categories"
"""The end of the topic of this count, after the id of the job."""
_Asked = dict[str, Annotated[list[str], Meta(max_length=MAX_CATEGORIES)]]  # categories by column


def serve_categories(node: Node, job: Contributor, table: SiteTable) -> None:
    """Add 1 for each category that this site has, to a masked sum under the rules of a job's own sums."""

    async def answer(question: bytes) -> Summand:
        try:
            asked = msgspec.msgpack.decode(question, type=_Asked)
        except msgspec.DecodeError as error:
            raise CourseError(f"the question is malformed: {error}") from error
        own = matches(asked, table.columns)
        counts = {}
        for name, values in asked.items():
            places = table.columns[own[name]].as_categories().places(values).tolist() if name in own else []
            present = set(places)
            counts[name] = [int(place in present) for place in range(len(values))]
        return Summand(counts, {})

    Contributor(job.run, job.topic + CATEGORIES, node.transport.signer, job.rules, answer).serve(node)


class CountingAdder(SumAdder):
    """The adder of a masked job. If a category is at too few sites, it awaits `consent` before the first total."""

    def __init__(
        self,
        node: Node,
        job: Contributor,
        sites: Collection[str],
        spec: DataSpec,
        consent: Callable[[], Awaitable[None]],
    ) -> None:
        super().__init__(node, job.run, job.topic, sites, masked=True)
        self._counter = SumAdder(node, job.run, job.topic + CATEGORIES, sites, masked=True)
        self._counter.sending = lambda site, request: self.sending(site, request)
        self._listed = {
            name_key(name) for name, values in {**spec.categories, spec.label: spec.labels}.items() if values
        }
        self._consent = consent
        self.lone_columns: list[str] = []
        """The columns with such a category."""

    async def collect(self, question: bytes) -> dict[str, bytes]:
        """See SumAdder. The sites name their frequent categories before any sum."""
        notes = await super().collect(question)
        if doubtful := self._doubtful(notes.values()):
            holders = (await self._counter.total(msgspec.msgpack.encode(doubtful))).counts
            self.lone_columns = [name for name in doubtful if any(0 < each < FEWEST_MASKED for each in holders[name])]
            if self.lone_columns:
                await self._consent()
        return notes

    def _doubtful(self, notes: Iterable[bytes]) -> dict[str, list[str]]:
        """The categories that too few sites have named. Those that the course lists are named even without rows."""
        try:
            sites = [msgspec.msgpack.decode(note, type=SiteNames) for note in notes]
        except msgspec.DecodeError:
            return {}  # another question; the method checks its answers
        columns = [column for site in sites for column in site.columns]
        namers = Counter((name_key(each.name), value_key(value)) for each in columns for value in each.values)
        spelling = {name_key(each.name): each.name for each in columns}
        doubtful: dict[str, dict[str, str]] = {}
        for column in columns:
            key = name_key(column.name)
            for value in column.values:
                if namers[key, value_key(value)] < FEWEST_MASKED or key in self._listed:
                    doubtful.setdefault(spelling[key], {}).setdefault(value_key(value), value)
        for name, unnamed in open_levels(sites).items():  # the next sum shows their totals
            doubtful.setdefault(spelling.get(name_key(name), name), {}).update({value_key(v): v for v in unnamed})
        return {name: [*values.values()][:MAX_CATEGORIES] for name, values in doubtful.items()}
