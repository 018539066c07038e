"""The public import path of app/course/build.py."""

from p2pfl.app.course.build import (
    Setup,
    attack_notes,
    build_topology,
    compression_notes,
    data_notes,
    prepare,
    privacy_notes,
    scaling_figures,
    topology_notes,
    training_notes,
)

__all__ = [
    "Setup", "attack_notes", "build_topology", "compression_notes", "data_notes", "prepare", "privacy_notes",
    "scaling_figures", "topology_notes", "training_notes",
]  # fmt: skip
