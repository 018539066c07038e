"""Chooses the simulated stay of a script: among peers, or in a course."""

import asyncio
import math
import shlex
import sys
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError, UserError
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.peer_protocol.member.site_rules import given_policy
from p2pfl.privacy.policy import Policy
from p2pfl.script.loop.stay import ProcessEntry
from p2pfl.script.places.placing import chosen, on_trial, with_consent
from p2pfl.script.places.simulated import refuse_in_simulation
from p2pfl.script.simulation.member import ScriptStart, SimulatedEntry
from p2pfl.script.simulation.settings import ScriptSettings
from p2pfl.script.simulation.turns import ScriptLoop

__all__ = ["ScriptHost"]


class ScriptHost(ScriptStart):
    """The `SimulatedHost` of one start of a script."""

    def entry(self, options: GroupOptions) -> ProcessEntry[Any]:
        if options.node is not None:
            raise UserError("a simulation cannot move a node of your own into its network; let the Group make its node")
        if not isinstance(asyncio.get_running_loop(), ScriptLoop):
            refuse_in_simulation("an event loop that is not started by asyncio.run")
        if (dist := sys.modules.get("torch.distributed")) is not None and dist.is_available() and dist.is_initialized():
            refuse_in_simulation("a script with torch.distributed")
        group = self.plan.group
        options = replace(on_trial(options, self.plan.index, group.folder), peers=group.peers, is_simulated=True)
        self.measure(0)
        if group.is_baseline or group.is_check:
            options = replace(options, is_trial_of_masked_run=_has_masks(options, group.settings))
        if group.is_baseline:
            return SimulatedEntry(replace(options, masked=False, policy=Policy()), self)
        if options.is_course_own:
            _require_topology(options, group.settings.course_settings)
        options = with_consent(chosen(replace(options, is_course_own=False), group.settings))
        if group.is_check:
            options = _for_check(options)
        if not options.has_course:
            return SimulatedEntry(options, self)
        from p2pfl.script.simulation.course_nodes import SimulatedCourseEntry  # noqa: PLC0415 - peers need no course

        return SimulatedCourseEntry(options, self)

    def coordinate(self) -> None:
        """Takes the place of the script at a node without one."""
        from p2pfl.script.simulation.course_nodes import coordinate  # noqa: PLC0415 - peers need no course

        self.turns.run(partial(coordinate, self))


def _has_masks(options: GroupOptions, settings: ScriptSettings) -> bool:
    """Whether the simulated run itself is masked. The script, the command and the course can each turn that off."""
    is_plain = settings.course_settings.get("course", {}).get("privacy") == "plain"
    return options.masked and not (settings.unmasked or is_plain)


def _for_check(options: GroupOptions) -> GroupOptions:
    """The options without masks; see restart_check.py. The others wait for a killed site, as they would under masks."""
    accepted = given_policy(options.policy).accept  # the rest of the policy may require masks
    return replace(options, masked=False, policy=Policy(accept=accepted), patience=math.inf)


def _require_topology(options: GroupOptions, tables: Mapping[str, Any]) -> None:
    """A simulation starts its servers before any script, so it cannot follow a script's own choice."""
    if options.course is not None:
        is_named = bool(tables)
        option, value = "course", str(options.course)
    else:
        shape = CourseShape(tables)
        is_named = bool(shape.topology_family or shape.topology_file)
        option, value = "topology.family", options.course_settings["topology.family"]
    if not is_named:
        raise ConfigError(
            f"a simulation must know the topology before the script starts; add --{option} {shlex.quote(value)}, or "
            f"pass settings={{{option!r}: {value!r}}} to p2pfl.simulate"
        )
