"""The option --over of `p2pfl host`: a search for settings, with one run on all hosts for each trial."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import Any

from p2pfl.cli.tune_options import TuneOptions, plan, warnings_of
from p2pfl.course.building.default_masks import with_privacy
from p2pfl.course.config import Config, is_course_of, to_mapping
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.policy.rules import refuse
from p2pfl.course.policy.search import trial_breaches
from p2pfl.course.progress.words import command_line
from p2pfl.course.run_files import stored_tables
from p2pfl.course.runs.run_folder import searches_under_way
from p2pfl.course.tuning.on_hosts import HubSearch, announced, check_course
from p2pfl.course.tuning.options import Variants
from p2pfl.course.tuning.record import Record, goal_entries
from p2pfl.course.tuning.search import TrialSearch
from p2pfl.errors import require
from p2pfl.terminal.console import Display

__all__ = ["open_search"]


@contextmanager
def open_search(options: NodeOptions, config: Config[Any]) -> Iterator[HubSearch | None]:
    """Check, print and open the search of --over. Gives None for --dry-run. Raises UserError."""
    tune = TuneOptions(config, **asdict(options.tuning))
    variants = Variants(tune.over, lambda more: config)
    first = announced(variants.space, 0, config, options.rows)  # before any value is used
    check_course(config, options, variants.space)
    planned = plan(tune, variants)
    first = replace(first, trials=len(planned.points))
    code = first.code(to_mapping(config))
    for point in planned.points:
        refuse(trial_breaches(first, to_mapping(variants.config(point)), code, options.rows, {}))
    if config.shape.masks_updates:  # masks change the code of a search, which would then silently begin anew
        plain = with_privacy(variants.config(planned.points[0]), "plain")
        for path, _ in searches_under_way(options.runs):
            cure = "to resume it, add --unmasked at each site; another --seed begins a masked one"
            require(not is_course_of(plain, stored_tables(path)), f"the search of {path} has no masks; {cure}")
    display = Display(as_json=options.json, total=0, bar=False, verbose=True)
    display.line(f"search of {first.trials} trials; each site accepts it by adding --search {code}")
    display.row("search", code=code, trials=first.trials)
    display.lines(warnings_of(config, tune.goal), "note: ")
    if options.dry_run:
        yield None
        return
    choices = {"scheduler": tune.scheduler, "goal": goal_entries(tune.goal)}
    with Record(options.runs / f"search-{code}", choices, "begin a new search with another --seed") as record:
        search = TrialSearch(planned, variants, tune.goal, record, display)
        yield HubSearch(search, first, code, options.runs)
        if len(record.findings) == first.trials:
            search.best()
            display.line(f"the best settings: {command_line('host', record.path / 'best.toml')}")
