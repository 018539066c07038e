"""The caveats of a simulated script: mistakes that only show in a comparison of all members."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pfl.script.simulation.record import GroupRecord, SiteRecord
from p2pfl.text import joined

__all__ = ["equal_updates", "less_training", "shared_files"]

_MOST_FILES = 5  # more would bury the summary
_LEAST_STEPS = 0.75  # of the sites' total; at each site, the last batch of an epoch is a step, however small it is


def equal_updates(sites: Sequence[SiteRecord]) -> Iterator[str]:
    """A note for each set of members whose first training has changed the model in the same way."""
    alike: defaultdict[tuple[str, ...], list[str]] = defaultdict(list)
    for site in sites:
        if len(set(site.first_models)) > 1:
            alike[tuple(site.first_models)].append(site.name)
    for equal in (names for names in alike.values() if len(names) > 1):
        yield (
            f"{joined(equal)} have sent equal updates, so they learn nothing from each other; choose each site's "
            "data or seed by group.index"
        )


def less_training(pooled: GroupRecord, together: GroupRecord) -> Iterator[str]:
    """A note unless the pooled baseline has made about as many steps as all sites together."""
    own, total = (sum(site.optimizer_steps for site in record.sites) for record in (pooled, together))
    advice = "if the script fixes the steps and the batch size of a round, divide one of them by group.size"
    if not total:
        yield f"pooled may have seen fewer examples than the group, as only torch's optimizers are counted; {advice}"
    elif own < _LEAST_STEPS * total:
        yield f"pooled has made {own:,} optimizer steps, and the sites {total:,} together; {advice}"


def shared_files(runs: Sequence[GroupRecord]) -> Iterator[str]:
    """Notes on the files that a member reads, and another member or an earlier run writes."""
    here = f"{Path.cwd()}/"
    found: dict[str, str] = {}
    earlier: dict[str, str] = {}  # the last writer of each file in the runs before
    for run in runs:
        names = {site: site.name if run.is_shown else run.name for site in run.sites}
        writers: defaultdict[str, list[str]] = defaultdict(list)
        for site, name in names.items():
            for path in site.written_files:
                writers[path].append(name)
        for site, name in names.items():
            for path, was_own in site.read_files.items():
                others = (each for each in writers.get(path, ()) if each != name)
                if writer := next(others, None if was_own else earlier.get(path)):
                    found[path] = f"{name} reads {path.removeprefix(here)}, which {writer} writes"
        earlier |= {path: each[-1] for path, each in writers.items()}
    kinds = {(Path(path).parent, Path(path).suffix): path for path in sorted(found)}  # a cache must not hide the rest
    named = [*kinds.values()][:_MOST_FILES]
    for path in named:
        yield f"{found[path]}, but real hosts share no files; if it is a checkpoint, keep that state in local= instead"
    if len(found) > len(named):
        yield f"in all, {len(found):,} files are shared in this way"
