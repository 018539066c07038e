"""The masks that a course takes on hosts if it does not name its privacy. A simulation has nobody to hide from."""

from dataclasses import replace
from typing import Any

from p2pfl.course.building.seats import build_topology
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, check_config, why_not_by_rows, with_settled_weights
from p2pfl.errors import ConfigError, require
from p2pfl.rounds.privacy_names import CONSISTENT, HOOD

__all__ = ["with_masks", "with_privacy"]


def with_privacy(config: Config[Any], privacy: str) -> Config[Any]:
    """The course with this `course.privacy`, unchecked."""
    return replace(config, course=replace(config.course, privacy=privacy))


def with_masks(config: Config[Any]) -> tuple[Config[Any], str]:
    """The course with the masks that it allows; if there are none, the course as it is, and the reason.

    Only the settings decide, so that all hosts with the same file come to the same course. Vertical courses and methods
    on tables keep their own protection. Raises ConfigError for a topology that no course can have.
    """
    shape = config.shape
    if shape.flow not in ("server", "peers") or shape.entry.sends == "nothing" or shape.settings.has_secure_sums:
        return config, ""
    from p2pfl.rounds.secure.neighbourhood import check_sums  # noqa: PLC0415 - loads torch
    from p2pfl.rounds.secure.session import checked_opening  # noqa: PLC0415 - the same

    topology = build_topology(config)
    try:
        require(shape.settings.names_privacy, f"{shape.algorithm} has none")
        masked = with_privacy(config, CONSISTENT if shape.flow == "server" else HOOD)
        check_config(masked)
        if shape.flow == "peers":
            check_sums(masked.course, topology)
            # Masks that the user has not asked for must not change the model.
            if with_settled_weights(config).shape.settings.gossips_by_rows:
                problem = why_not_by_rows(masked, topology)
                require(not problem, problem)
            return masked, ""
        graph = topology.union
        clients = ALGORITHMS[shape.algorithm].learners(graph)
        for server in {graph.parent(seat) or 0 for seat in clients} if shape.entry.receivers == "edge" else (0,):
            members = len(graph.children(server) if server else graph.neighbors(0)) + shape.settings.server_trains
            checked_opening(masked.course, members, shape.least if shape.is_open else 0, topology.n)
    except ConfigError as error:
        return config, "; ".join(str(error).splitlines())
    return masked, ""
