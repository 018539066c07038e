"""Notes for the user about a course and its data."""

from typing import TYPE_CHECKING, Any

from p2pfl.course.config import Config, idle_notes
from p2pfl.rounds.privacy_names import MASKED
from p2pfl.rounds.secure_settings import plain_notes, server_notes
from p2pfl.topology.file import loads

if TYPE_CHECKING:
    from p2pfl.course.building.setup import Setup

__all__ = ["attack_notes", "compression_notes", "data_notes", "privacy_notes", "topology_notes"]


def topology_notes(config: Config[Any]) -> list[str]:
    """Notes about the topology that matter before a long run, one line each."""
    if not config.topology.file:
        return []
    return list(loads(config.topology.text).notes(config.course.rounds))


def privacy_notes(config: Config[Any]) -> list[str]:
    """Notes about what others can learn from this node's updates, one line each; none if updates are hidden."""
    if not config.privacy.plain and config.shape.kind.answers_questions:
        return config.privacy.notes
    if not config.privacy.plain or config.shape.settings.privacy not in ("plain", MASKED):
        return [*config.privacy.notes, *server_notes(config.course), *_consent_notes(config)]
    return plain_notes(config.shape.settings)


def _consent_notes(config: Config[Any]) -> list[str]:
    """A note if the hosts of a masked course refuse it without their consent to being left out."""
    cause = config.shape.absence_cause
    if not cause:
        return []
    unless = (
        "" if config.privacy.plain else ", unless strong noise is set by its own course file or limited by its policy"
    )
    return [
        f"{cause}, and two masked sums with and without a site show its update (So et al., arXiv 2106.03328); so each "
        f"host must consent with --may-be-left-out{unless}"
    ]


def attack_notes(config: Config[Any]) -> list[str]:
    """Notes about attackers, and about a robust rule without an effect, one line each."""
    open_to_all = "course.robust.rule is mean, which keeps no malicious update out"
    idle = [open_to_all] if config.shape.settings.has_idle_rule else []
    return [str(config.attack), *idle] if config.attack.name else idle


def compression_notes(config: Config[Any]) -> list[str]:
    """Notes about compression that saves nothing, or with which the model learns little, one line each."""
    return [*_update_notes(config), *_model_notes(config)]


def _model_notes(config: Config[Any]) -> list[str]:
    """A note if random-k is to thin out whole models."""
    way = "up" if config.shape.entry.compresses_models else "down"
    spec = getattr(config.shape.compression, way)
    if spec.select != "random-k":
        return []
    return [
        f"compress.{way}.select is random-k, with which whole models learn well only if nearly all numbers are sent "
        f'(here {100 * spec.share:g}%); set compress.{way}.values = "uniform" instead, which sends a quarter'
    ]


def _update_notes(config: Config[Any]) -> list[str]:
    """A note if an algorithm for compressed messages has no compression, or if a run is too short for random-k."""
    up = config.shape.compression.up
    rounds = config.course.rounds
    if config.shape.flow == "server" and up.select == "random-k" and rounds * up.fraction < 2:
        return [
            f"compress.up.fraction is {up.fraction:g}, so in {rounds} rounds random-k sends most weights once or "
            "never, and the model learns little; raise compress.up.fraction or course.rounds"
        ]
    idle = config.shape.settings.uncompressed
    return [idle] if idle and up.plain else []


def data_notes(setup: Setup) -> list[str]:
    """Notes about how the examples were read and divided, and about settings without effect, one line each."""
    if not setup.kind.trains:
        return list(setup.reading_notes)
    return [*notes_on_data(setup), *idle_notes(setup.config)]


def notes_on_data(setup: Setup) -> list[str]:
    """The `data_notes` of a course that trains."""
    from p2pfl.course.building.model_notes import example_notes  # noqa: PLC0415 - loads torch
    from p2pfl.course.building.site_sizes import objective_notes  # noqa: PLC0415 - the same

    return [*example_notes(setup, setup.record), *objective_notes(setup)]
