"""p2pfl, as its users run it: a course file, `prepare` and `simulate`."""

import asyncio
from collections.abc import Callable

import msgspec

from p2pfl.cli.main import loading
from tests.benchmarks.simulation.workload import State, Work

with loading():  # as the command does
    from p2pfl.course.build import prepare
    from p2pfl.course.compute_options import ComputeOptions, make_compute
    from p2pfl.course.config import from_mapping
    from p2pfl.course.simulation.run import simulate


def run(work: Work, done: Callable[[], None], compute: str = "") -> State:
    """`compute` as in `p2pfl simulate --compute`; empty: its default."""
    setup = prepare(from_mapping(msgspec.json.decode((work.folder / "course.json").read_bytes())))
    place = make_compute(ComputeOptions(compute or "auto", device=work.device), auto="cohort")
    outcome = simulate(setup, place, lambda _: done())
    asyncio.run(place.close())
    layout = setup.model.layout
    names = [entry.name for entry in layout.entries]
    return dict(zip(names, layout.views(outcome.params), strict=True))
