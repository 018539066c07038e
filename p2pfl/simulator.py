"""`p2pfl.simulate`: simulates a course or a script, for a program or a notebook."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast, overload

from p2pfl.compute.modes import default_modes
from p2pfl.course.build import Setup
from p2pfl.course.compute_options import compute_on
from p2pfl.course.simulation.api import note_default_data, now_or_awaited, sound_outcome
from p2pfl.course.simulation.arguments import (
    AlgorithmChoice,
    Course,
    ModelChoice,
    changes_of,
    config_from,
    is_script,
    names_data,
    setup_from,
    sized,
)
from p2pfl.course.simulation.run import Outcome
from p2pfl.errors import require
from p2pfl.learn.import_path import forget_loaded
from p2pfl.node.own_roles import SeatRoles, check_seat_roles
from p2pfl.sim.report import Round
from p2pfl.sim.world import Observer

if TYPE_CHECKING:
    import torch

    from p2pfl.compute.job import Compute
    from p2pfl.course.simulation.checkpoint import Checkpoint
    from p2pfl.course.simulation.run import Outcome
    from p2pfl.script.simulation.outcome import ScriptOutcome

__all__ = ["simulate"]


@overload
def simulate(
    course: str | Path | Callable[..., Any],
    *,
    nodes: int,
    arguments: Sequence[Any] = (),
    folder: str | Path | None = None,
    settings: Mapping[str, Any] | None = None,
    **more: Any,
) -> ScriptOutcome: ...


@overload
def simulate(
    course: Course = None,
    compute: Compute | None = None,
    ended: Callable[[Round], None] = ...,
    told: Observer = ...,
    start: Checkpoint | None = None,
    *,
    settings: Mapping[str, Any] | None = None,
    **more: Any,
) -> Outcome: ...


@default_modes()
def simulate(  # noqa: PLR0913 - a public function, which has grown by options
    course: Course | Callable[..., Any] = None,
    compute: Compute | None = None,
    ended: Callable[[Round], None] = lambda done: None,
    told: Observer = lambda seconds, seat, event: None,
    start: Checkpoint | None = None,
    *,
    settings: Mapping[str, Any] | None = None,
    data: Any = None,
    model: ModelChoice = None,
    algorithm: AlgorithmChoice | None = None,
    rounds: int | None = None,
    roles: SeatRoles | None = None,
    device: str | torch.device | None = None,
    **more: Any,
) -> Outcome | ScriptOutcome:
    """Simulate a course or a script on virtual time.

        outcome = p2pfl.simulate("train.py", nodes=20, arguments=["--lr", 0.1])
        outcome = p2pfl.simulate(model=Net, data=(x, y), algorithm="fedprox", rounds=5)
        outcome = await p2pfl.simulate("digits")  # in a notebook or a coroutine

    In a running event loop, the simulation runs on a thread, and the result must be awaited. Cancelling it, or
    interrupting the kernel, ends the simulation after the current round.

    `course`: the name of an example, the path of a course file, its tables as a mapping, or the result of `load_config`
    or `prepare`. `settings`: replaces single settings, which are named as on the command line; `train.function`
    may be the function itself. `data`: your own examples, such as `(x, y)`, a data frame or a torch `Dataset`; see
    `prepare`. `ended`: is called after each round.
    `model`: a name, a class, a function that makes a module, or a module, of which a copy is trained. `algorithm`: a
    name, an `Algorithm`, a settings object, which replaces the table [course], or a pair of the last two.
    `roles`: a function such as `lambda seat: [MyRole()]`, which adds roles of your own to each node.
    `rounds`: replaces `course.rounds`. `compute`: runs the training; by default the simulation's own thread does.
    `device`: trains and evaluates there, such as "cuda" or "auto"; see `--compute.device`. By default, the CPU does.
    `told`: is called with the time, the seat and the event, for every other event. `start`: the checkpoint to continue
    from, such as `outcome.end`.

    `more`: the next four keywords. `saved`: is called with each new checkpoint. `until`: stop at the checkpoint after
    this round. `learned`: is called after each round with its number, from 1, and the model's vector. `made`: is called
    for each new node, before it starts.

    The notes that the command line prints are warnings of the logger `p2pfl.app`. Raises ConfigError for a course that
    cannot be run, and Diverged if its training has diverged.

    A script is a .py file or a function, blocking or async, that enters a `Group`. It gives a `ScriptOutcome`, and
    raises the first error of a member. It takes `settings` and these keywords: `nodes`, `seed`, `train_seconds`,
    `baselines`, `check_restart` and `parallel`, as on the command line; `arguments` for the script; and `folder`, a new
    one in which to keep the run. Each member of a file is a process. A function and a course run in the caller's
    process.
    """
    if is_script(course):
        from p2pfl.script.simulation.outcome import simulate_script  # noqa: PLC0415 - loads the group's code

        of_courses = {"compute": compute, "start": start, "data": data, "model": model, "algorithm": algorithm}
        for name, value in (of_courses | {"rounds": rounds, "roles": roles, "device": device}).items():
            require(value is None, f"{name} is for courses; pass what a script needs in arguments=")
        return simulate_script(course, settings=settings, **more)
    course = cast("Course", course)  # a function is a script
    check_seat_roles(roles)
    forget_loaded()
    context, changes = copy_context(), changes_of(data, settings, rounds)
    config = context.run(config_from, course, algorithm, model, changes)
    config = context.run(sized, config, course, changes, data)
    if device is not None:
        require(compute is None, "device is given together with compute, which has its own; leave one of them out")
        compute = context.run(compute_on, str(device), config)
    if not names_data(course, data, changes):
        context.run(note_default_data, config)
    if not (isinstance(course, Setup) and course.config is config and data is None):
        course = context.run(setup_from, config, model, data)
    work = partial(context.run, sound_outcome, course, compute=compute, told=told, start=start, roles=roles, **more)
    return now_or_awaited(work, ended, config.course.rounds)
