"""The courses in which a site can train with its own code, which p2pfl cannot look into. Nothing here needs torch."""

from p2pfl.course.catalogue import entry_of
from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError
from p2pfl.rounds.server.client_sampling import RANKING_BY_LOSS

__all__ = ["refuse_own_code", "why_not_own_code", "why_not_script"]

_OWN_MODEL = "or let p2pfl train, in a course that names your model (docs/how-to/models.md)"
_SECOND_MODEL = "trains a second model that would share the script's optimizer and its curve with the first"


def why_not_own_code(algorithm: str, *, hooks: bool) -> str:
    """Why an algorithm cannot train with a site's own code; empty if it can.

    `hooks`: whether the code trains a torch module whose optimizer p2pfl can hook into.
    """
    entry = entry_of(algorithm)
    if not hooks and entry.corrects:
        return "it corrects every gradient, which needs a torch module in group.rounds"
    if not hooks and entry.counts_steps:
        return "it counts the optimizer's steps, which needs a torch module in group.rounds"
    if not hooks and entry.finds_layers:
        return "it looks for normalisation layers, which needs a torch module (fedper can name them)"
    return entry.no_own_code


def why_not_script(tables: object) -> str:
    """The sentence that refuses a new run of a script with a `Group`; empty if nothing is known to stand in its way.

    This spares the user the start of a run. A `ScriptLearner` refuses the same, and more, when the algorithm asks.
    """
    shape = CourseShape(tables)
    settings = shape.settings
    if shape.entry.trains_twice:
        cure = f"keep some layers at each site with fedper or local=, {_OWN_MODEL}"
        return f"course.name is {shape.algorithm!r}, which {_SECOND_MODEL}; {cure}"
    if entry_of(settings.personal).trains_twice:
        cure = f"keep some layers at each site with course.private or local=, {_OWN_MODEL}"
        return f"course.personal is {settings.personal!r}, which {_SECOND_MODEL}; {cure}"
    if settings.finetune_epochs:
        return f"course.finetune_epochs {_SECOND_MODEL}; leave it out, and fine-tune in the script after its loop"
    if settings.stragglers:
        cure = "leave it out, and let the script draw its epochs in each round"
        return f"course.stragglers shortens train.epochs, which a script never sees; {cure}"
    if (sampler := settings.sampler) in RANKING_BY_LOSS:
        cure = f"use another sampler, {_OWN_MODEL}"
        return f"course.sampler is {sampler!r}, which ranks sites by a loss that a script does not tell; {cure}"
    return ""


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
            "and pass noise=p2pfl.RecordNoise(...) to a p2pfl.Group"
        )
    if shape.has_seat_variants:
        raise ConfigError(f"[nodes] gives seats their own data or model, which p2pfl builds; leave that out, {mend}")
    if shape.attack:
        raise ConfigError(f"attack.name is set, but attacks need the examples of a site; leave it out, {mend}")
