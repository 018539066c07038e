"""`p2pfl.simulate` for a script, and its result."""

import asyncio
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

from p2pfl.course.runs.rehearsal_text import summary_lines
from p2pfl.course.runs.rehearsals import Baseline, Rehearsal, RestartCheck, SimulatedSite
from p2pfl.errors import ConfigError, CourseError, require
from p2pfl.journal.owned import make_owned_folder
from p2pfl.peer_protocol.status.pooled import PooledNumber
from p2pfl.script.simulation.script import UserScript
from p2pfl.script.simulation.settings import ScriptSettings
from p2pfl.script.simulation.simulation import ScriptSimulation
from p2pfl.script.simulation.world import ScriptFailed

__all__ = ["ScriptOutcome", "simulate_script"]


@dataclass(frozen=True, slots=True, repr=False)
class ScriptOutcome:
    """The result of a simulated script. Printing it gives the summary of `p2pfl simulate`."""

    _rehearsal: Rehearsal
    results: list[Any]
    """What each member's function has returned, by its index; None for a file, and for a member that has not ended."""

    @property
    def history(self) -> list[PooledNumber]:
        """As `Group.history`, with the rounds that single members have missed. Of several runs, the last one's."""
        return self._rehearsal.history

    @property
    def virtual_seconds(self) -> float:
        """The time that the run would take."""
        return self._rehearsal.virtual_seconds

    @property
    def sites(self) -> list[SimulatedSite]:
        """The members, by their index."""
        return self._rehearsal.sites

    @property
    def server_restarts(self) -> dict[str, int]:
        """The number of restarts after outages, by the name of the server or edge server."""
        return self._rehearsal.server_restarts

    @property
    def baselines(self) -> dict[str, Baseline]:
        """With `baselines=True`: "alone" and "pooled"."""
        return {each.name: each for each in self._rehearsal.baselines}

    @property
    def restart_check(self) -> RestartCheck | None:
        """With `check_restart=True`: its `verdict` is "agrees", "differs", "stops" or "unknown"."""
        return self._rehearsal.restart_check

    def __repr__(self) -> str:
        return "\n".join(summary_lines(self._rehearsal))

    def __await__(self) -> Generator[None, None, ScriptOutcome]:
        """Return this result, so that `await` works with and without a running event loop."""
        yield from ()
        return self


def simulate_script(
    program: str | Path | Callable[..., Any],
    *,
    arguments: Sequence[Any] = (),
    folder: str | Path | None = None,
    settings: Mapping[str, Any] | None = None,
    **keywords: Any,
) -> ScriptOutcome:
    """See `p2pfl.simulate`. `keywords`: further settings, such as `nodes`."""
    require(isinstance(settings or {}, Mapping), "settings is no dict; give one such as {'network.latency_ms': 50}")
    script = UserScript(program if callable(program) else Path(program), arguments)
    simulation = ScriptSimulation(script, ScriptSettings.of({**(settings or {}), **keywords}), lambda *_: None)
    with suppress(RuntimeError):
        asyncio.get_running_loop()
        return cast("ScriptOutcome", _on_thread(simulation, folder))
    return _outcome(simulation, folder)


async def _on_thread(simulation: ScriptSimulation, folder: str | Path | None) -> ScriptOutcome:
    def work() -> ScriptOutcome | None:
        with suppress(KeyboardInterrupt):  # it would end the caller's event loop
            return _outcome(simulation, folder)
        return None

    working = asyncio.create_task(asyncio.to_thread(work))
    try:
        outcome = await asyncio.shield(working)
    except asyncio.CancelledError:
        simulation.stop.set()
        await asyncio.wait([working])  # until then, the process has a member's generators and output
        raise
    if outcome is None:
        raise CourseError("a simulated script has raised KeyboardInterrupt")
    return outcome


def _outcome(simulation: ScriptSimulation, folder: str | Path | None) -> ScriptOutcome:
    with ExitStack() as held:
        path = Path(held.enter_context(TemporaryDirectory(prefix="p2pfl-"))) if folder is None else _empty(Path(folder))
        try:
            rehearsal = simulation.run(path.expanduser().absolute())
        except ScriptFailed as failure:
            error = failure.error
            if isinstance(error, SystemExit):
                error = CourseError(f"the script has exited with {error.code}")
            error.add_note(f"raised at {failure.site} of the simulation")
            if failure.traceback:
                error.add_note(failure.traceback.rstrip())
        else:
            return ScriptOutcome(rehearsal, [site.result for site in simulation.record.sites])
    raise error


def _empty(folder: Path) -> Path:
    """Members would resume the run in a folder that is not."""
    try:
        make_owned_folder(folder.expanduser())
        require(not any(folder.expanduser().iterdir()), f"folder: {folder} is not empty; name a new one")
    except OSError as error:
        raise ConfigError(f"folder: {folder} cannot be written ({error.strerror}); name another one") from error
    return folder
