"""Warns a server, whose sites bring the model, before a run that cannot fit into this host's memory."""

from collections.abc import Callable

from p2pfl.course.building.seats import training_seats
from p2pfl.course.building.setup import Setup
from p2pfl.course.shape import OWN_MODEL
from p2pfl.host.monitoring.words import size
from p2pfl.rounds.privacy_names import CONSISTENT, SECAGG
from p2pfl.rounds.server.asynchronous import AsyncSettings
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.system.capacity import ram_bytes

__all__ = ["check_server_memory"]

_OWN_MODELS = 4  # a server holds four to six beside the updates; with the least, a run that fits gets no warning
_MASKED_MODELS = 3  # the global model, the masked sum and the mean; updates are added piece by piece


def check_server_memory(setup: Setup, seat: int, warn: Callable[[str], None]) -> None:
    """It only warns, since swap may let the run through. Other seats than a server's or an edge server's pass."""
    config, graph = setup.config, setup.topology.union
    course = config.course
    if config.model.name != OWN_MODEL or not isinstance(course, FedAvgSettings):
        return
    sites = set(training_seats(config, graph))
    if seat in sites or seat >= graph.n:  # A site that joins later has a seat beyond the first graph.
        return
    clients = graph.degree(seat) - 1 if seat else graph.degree(seat)  # an edge server has a link to its server too
    updates = course.rules.asked(clients)
    if isinstance(course, AsyncSettings) and course.concurrency:
        updates = min(updates, course.concurrency)
    model_bytes = 4 * setup.model.layout.numel  # float32
    models = updates + _OWN_MODELS
    purpose = f"{updates} updates of {size(model_bytes)} and its own models"
    remedy = "use a larger host, or fewer sites in a round"
    has_sites = not sites.isdisjoint(graph.neighbors(seat))  # the means of edge servers have no masks
    if has_sites and course.privacy in (SECAGG, CONSISTENT):
        models = _MASKED_MODELS
        purpose = f"{models} models of {size(model_bytes)}"
        remedy = "use a larger host"
    needed = models * model_bytes
    if needed > ram_bytes():
        warn(
            f"this server needs about {size(needed)} of memory for {purpose}, but this host has {size(ram_bytes())}; "
            f"{remedy}"
        )
