"""The courses in which a site can train with its own code, which p2pfl cannot look into. Nothing here needs torch."""

from __future__ import annotations

from p2pfl.app.course.catalogue import entry_of
from p2pfl.app.course.shape import CourseShape
from p2pfl.errors import ConfigError

__all__ = ["refuse_own_code", "why_not_own_code"]


def why_not_own_code(algorithm: str, *, hooks: bool) -> str:
    """Why an algorithm cannot train with a site's own code; empty if it can.

    `hooks`: whether the code trains a torch module whose optimizer p2pfl can hook into.
    """
    entry = entry_of(algorithm)
    if not hooks and entry.corrects:
        return "it corrects every gradient, which needs a torch module in p2pfl.join or in a callback"
    if not hooks and entry.counts_steps:
        return "it counts the optimizer's steps, which needs a torch module in p2pfl.join or in a callback"
    return entry.no_own_code


def refuse_own_code(tables: object, *, hooks: bool) -> None:
    """Raise ConfigError if a site cannot take part in a course, given as tables or a `Config`, with its own code."""
    shape, mend = CourseShape(tables), "or let p2pfl train a model that the course names, with p2pfl join"
    if reason := why_not_own_code(name := shape.algorithm, hooks=hooks):
        raise ConfigError(
            f"course.name is {name!r}, which cannot train with your own code: {reason}; use another algorithm, {mend}"
        )
    if reason := why_not_own_code(name := shape.settings.personal, hooks=hooks):
        raise ConfigError(f"course.personal is {name!r}, which cannot train with your own code: {reason}; leave it out")
    if shape.noise_unit == "example":
        raise ConfigError(
            "privacy.unit is 'example', but your own code would train without clipping and noise; remove [privacy], "
            "and pass noise=p2pfl.RecordNoise(...) to p2pfl.join"
        )
    if shape.has_seat_variants:
        raise ConfigError(f"[nodes] gives seats their own data or model, which p2pfl builds; leave that out, {mend}")
    if shape.attack:
        raise ConfigError(f"attack.name is set, but attacks need the examples of a site; leave it out, {mend}")
