"""The entries of a run's report that follow from its setup."""

from p2pfl.course.building.setup import Setup
from p2pfl.course.run_files import COMMON_MODEL
from p2pfl.rounds.gossip.settings import GossipSettings

__all__ = ["hash_entries", "scaling_entries"]


def hash_entries(setup: Setup) -> dict[str, object]:
    """For the report of a run: whether it lacks a common model, and why the hashes of its nodes differ."""
    shape = setup.config.shape
    is_personal = shape.has_personal_models or shape.settings.has_only_personal_models
    is_divided = bool(setup.parts) or any(node.model for node in shape.nodes.values())
    return _gossip_entries(setup) | ({COMMON_MODEL: False} if is_personal or is_divided else {})


def _gossip_entries(setup: Setup) -> dict[str, object]:
    config, settings = setup.config, setup.config.course
    if setup.algorithm.has_own_roles and not setup.has_server and setup.topology.n > 1:
        return {"hashes_differ": "each node ends with its own model, so the nodes' hashes may differ"}
    if not isinstance(settings, GossipSettings) or setup.topology.n == 1:
        return {}
    common = setup.algorithm.rotates or setup.algorithm.streams(settings, config.compress)
    why = settings.why_models_differ(common=common)
    return {"hashes_differ": why} if why else {}


def scaling_entries(setup: Setup) -> dict[str, object]:
    """The scale of standardised features, for the report of a run. New data for the model need the same scale."""
    scaling = setup.dataset.scaling
    return {} if scaling is None else {"standardised": scaling.by_name(setup.dataset.features)}
