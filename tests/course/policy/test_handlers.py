"""Each handler of each role, under each protection, refuses, charges the ledger, or is in the table of what leaves.

The handlers come from the code. Most are classified by the declaration of their reply. The others need a proof in
REFUSALS or CHARGES, which calls them. Nodes here bar no kind of message, so a handler has to refuse by itself.
"""

import asyncio
import inspect
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from itertools import product
from unittest.mock import patch

import pytest
import torch

from p2pfl.algorithms.server.hierarchical import Edge
from p2pfl.cli.relay import RelayNode
from p2pfl.compute.inline import Inline
from p2pfl.consensus.closed_ports import ClosedPorts
from p2pfl.consensus.founding import Founding
from p2pfl.consensus.readmission import Readmission
from p2pfl.consensus.spread_sums import SpreadShare, SpreadSumMember
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building import horizontal, seat_data
from p2pfl.course.building.own_data import load_examples
from p2pfl.course.client.flower.roles import AppClient
from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.joining.description import DraftServer
from p2pfl.course.hosting.joining.first_model import FirstModelServer
from p2pfl.course.hosting.joining.leader_seats import LeaderSeats
from p2pfl.course.hosting.joining.offers import CourseServer
from p2pfl.course.hosting.joining.pooled_statistics import DataOffers
from p2pfl.course.hosting.joining.seats import SeatAllocator
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.hosting.source_files import SourceServer
from p2pfl.course.hosting.voters.archive import RunArchive
from p2pfl.course.policy.disclosures import leaving
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.course.status.disks import DiskReports
from p2pfl.course.status.slow_peers import SlowPeers
from p2pfl.course.verdict.pooling import MetricsPool
from p2pfl.errors import ConfigError, RemoteError, RemoteSpent
from p2pfl.host.duplicate_identity import TwinGuard
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.model_building import build_model
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.access.guard import AccessGuard
from p2pfl.node.diagnostics.probe import Probed
from p2pfl.node.introductions import Introductions
from p2pfl.node.membership import Membership
from p2pfl.node.node import Node
from p2pfl.node.own_addresses import OwnAddresses
from p2pfl.node.relay import Relay
from p2pfl.node.spread import spreader
from p2pfl.peer_protocol.member.archive import GroupArchive
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.spec import COORDINATED, GOSSIPING
from p2pfl.rounds.election.exchange import FetchUpdate, UpdateExchange
from p2pfl.rounds.finish.agreeing import Agreeing, FetchAgreed, FetchLastModel, MeanOfModels
from p2pfl.rounds.gossip.catch_up import Pull
from p2pfl.rounds.gossip.node import Gossiping
from p2pfl.rounds.gossip.synchronous import Model
from p2pfl.rounds.messages import Evaluate, Train
from p2pfl.rounds.neighbour_sums import NeighbourSite
from p2pfl.rounds.privacy_names import HOOD, PRIVACY
from p2pfl.rounds.secure.masked_client import PledgedTrainer, SecretTrainer
from p2pfl.rounds.secure.messages import AddMetrics, Enlist, EvaluateHidden, FetchUpload
from p2pfl.rounds.secure.neighbourhood import SummingMixer
from p2pfl.rounds.server.allowed_requests import AllowedRequests
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.numpy_client import ArrayTrainer
from p2pfl.script.backend.best_models import BestModels
from p2pfl.script.backend.first_comparison import FirstComparison
from p2pfl.script.backend.run_stop import RunStop
from p2pfl.script.course_backend.pooling.call_member import CallMember, StageRouter
from p2pfl.script.course_backend.pooling.program import CourseProgram
from p2pfl.script.course_backend.pooling.reporter import ProgressReporter
from p2pfl.script.course_backend.run.admission import SeatAdmission
from p2pfl.script.course_backend.run.contributors import ContributorLog
from p2pfl.script.course_backend.run.finished_runs import FinishedRuns
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.model_store import ModelStore
from p2pfl.script.course_backend.run.newer_model import RollbackGuard
from p2pfl.script.course_backend.run.progress import ProgressTable
from p2pfl.script.course_backend.serving.server_runs import Lobby
from p2pfl.sim.register import Register
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.studies.runners.script_jobs import ScriptJobs
from p2pfl.studies.runners.script_progress import ScriptProgressBook
from p2pfl.studies.runners.stopped_jobs import StoppedJobs
from p2pfl.studies.runners.training_jobs import TrainingJobs
from p2pfl.studies.runners.training_links import LinkCarrier
from p2pfl.studies.sites.exchange import JobExchange
from p2pfl.studies.trainings.slots import SlotLeases
from p2pfl.sums.absences.exchange import ConsentExchange
from p2pfl.sums.absences.late_sites import LateSites
from p2pfl.sums.masked.member import MaskingMember
from p2pfl.sums.masked.messages import MeasureExtents, Share
from p2pfl.sums.sliced.messages import AwaitSlice, FetchSlice, MaskedSlice, PlainSlice
from p2pfl.sums.sliced.recipe import Slice, SlicePlace
from p2pfl.sums.sliced.slicer import Slicer
from p2pfl.sums.sliced.slicing import SLICED_FROM
from p2pfl.tables.sums.engine import TableNode
from p2pfl.tables.vertical.parties import Match
from p2pfl.tables.vertical.prediction import PredictingPassiveParty
from p2pfl.tables.vertical.tree_passive import BoostPassiveParty, FetchBins
from p2pfl.wire.codec import decode
from p2pfl.wire.message import Request, answer_of, handled_by, reveals_of
from p2pfl.wire.reveals import Reveals
from tests.course.policy.test_group_handlers import PROBED_HANDLERS
from tests.matrix.table import ALGORITHMS, tables_of
from tests.node.kit import until
from tests.package_classes import package_classes
from tests.sweeps import OF_EACH_KIND, full

pytestmark = pytest.mark.slow
OF_EVERY_HOST = (
    Membership,
    Relay,
    Introductions,
    OwnAddresses,
    Probed,
    TwinGuard,
    ClosedPorts,
    Founding,
    AccessGuard,
    DiskReports,
    SlowPeers,
    CourseServer,
    ConsentExchange,  # only with masks
    ProgressReporter,  # only with a script, like the rest
    ScriptMeeting,
    SeatAdmission,
    ProgressTable,
)
OF_A_POOLED_CALL = (CourseProgram, StageRouter, CallMember)  # see script/course_backend/test_cheating.py
OF_A_SCRIPTS_SERVER = (Lobby, ContributorLog, ModelStore, RollbackGuard)  # see that file and test_recovery.py beside it
OF_A_FINISHED_RUN = (FinishedRuns,)  # only for the sites of that run; see script/course_backend/test_ends.py
OF_A_NEW_LOOP = (FirstComparison,)  # only for members; see script/backend/test_first_comparison.py
OF_A_STOPPED_RUN = (RunStop,)  # only for members; see script/backend/test_run_stop.py
OF_A_KEPT_ROUND = (BestModels,)  # only for members; see script/loop/test_best_round.py
OF_LATE_SITES = (LateSites,)  # only for members and the leader; see script/course_backend/test_late_sites.py
OF_A_RELAY = (RelayNode,)
# They read no rows; see studies.
OF_A_SERVICE = (JobExchange, SlotLeases, TrainingJobs, ScriptJobs, ScriptProgressBook, StoppedJobs, LinkCarrier)
OF_A_VOTER = (Readmission, RunArchive, GroupArchive)  # for the last, see peer_protocol/test_missed_ends.py
OF_THE_HUB = (SeatAllocator, LeaderSeats, SourceServer, DraftServer, DataOffers)
OF_A_FLOWER_APP = (AppClient,)  # runs only at sites that demand no protection; see course/client/test_flower_whole.py
OF_ONE_SITE = {
    Reveals.MASKED_EXTENTS,
    Reveals.UPDATE,
    Reveals.OWN_MODEL,
    Reveals.MASKED_UPDATE,
    Reveals.OWN_SHARES,
    Reveals.MIXED_MODEL,  # the site's own model is a large part of it
}
ROUNDS = 2

# -- the courses -------------------------------------------------------------------------------------------------------

VARIANTS = {  # settings that bring other roles, beside those of the matrix
    "fedavg, elected": ("fedavg", {"coordinator": "elect", "keep": "last"}),
    "fedavg, by slices": ("fedavg", {"coordinator": "elect", "keep": "last"}),
    "fedavg, exchanged": ("fedavg", {"coordinator": "elect", "keep": "last"}),
    "fedavg, asking": ("fedavg", {"ask": ["examples"], "sampler": "oort"}),
    "ditto, keeping the best": ("ditto", {"keep": "best"}),
    "dpsgd, by rows": ("dpsgd", {"weights": "examples"}),
    "dpsgd, signed": ("dpsgd", {"signed": True}),
    "dpsgd, agreeing": ("dpsgd", {"finish": "agree"}),
    "dpsgd, open": ("dpsgd", {}),
    "gossip-diloco, streaming": ("gossip-diloco", {"fragments": 2}),
    "vertical-boost, encrypted": ("vertical-boost", {"send": "sums"}),
}


def usual_tables(name):
    line, settings = VARIANTS.get(name, (name, {}))
    return tables_of(line, rounds=ROUNDS + 2 * (line == "fedsage"), **settings)


@cache
def usual_settings(name):
    return from_mapping(usual_tables(name)).course


def tables_under(name, sums, noise, evaluate):
    line, settings = VARIANTS.get(name, (name, {}))
    tables, usual = usual_tables(name), usual_settings(name)
    tables["data"]["subsample"] = 0.2 if "partition" in tables else 0.05
    if hasattr(usual, "privacy") or sums != "plain":
        tables["course"]["privacy"] = sums
    if evaluate:
        tables["course"]["evaluate"] = evaluate
    if noise != "plain":
        tables["privacy"] = {"mode": noise, "epsilon": 8.0}
        tables["course"] |= {"weights": "equal"} if hasattr(usual, "weights") and "weights" not in settings else {}
    if name.endswith("exchanged"):
        tables["compress"] = {"up": {"select": "top-k", "fraction": 0.01}}
    if name.endswith(("slices", "exchanged")):
        tables["model"] = {"name": "mlp", "hidden": [SLICED_FROM // 400]}
    if line.startswith("dpsgd"):  # sums need enough neighbours, and here all have the same weight
        tables["topology"] = {"open": True, "n": 4} if name.endswith("open") else {"family": "full", "n": 4}
    return tables


@dataclass
class Course:
    """A prepared course, and the facts about it that several tests need."""

    setup: Setup

    @cached_property
    def terms(self):
        return terms_of(self.setup.config)

    @cached_property
    def listed(self):
        """The kinds of messages that may leave a site."""
        return {Reveals.NOTHING, *(kind for row, _ in leaving(self.terms) for kind in row.kinds)}

    @cached_property
    def accepts_own_code(self):
        """Whether a client without torch takes a seat in this course."""
        found = breaches(Policy(unmasked=True), self.terms, SiteFacts(own_code=True, without_torch=True))
        return not any(breach.binding for breach in found) and bool(self.setup.plain_layout)

    @cached_property
    def roles(self):
        """The classes of all roles that a host can have in this course."""
        setup = self.setup
        played = {type(role) for seat in range(setup.topology.n) for role in setup.roles(seat, Inline())}
        played |= {ArrayTrainer} if self.accepts_own_code else set()
        played |= set(OF_A_VOTER) if setup.config.shape.settings.is_elected else set()
        return {*played, *OF_EVERY_HOST, *OF_THE_HUB, PredictingPassiveParty if setup.parts else FirstModelServer}


@contextmanager
def building_once():
    """In the block, courses with equal settings for data and model share them, as the seats of one course do."""
    datasets, models = {}, {}

    def examples(spec, seed, data):
        if (key := repr((spec, seed, data))) not in datasets:
            datasets[key] = load_examples(spec, seed, data)
        return datasets[key]

    def model(spec, dataset, seed, **more):
        if (key := repr((spec, seed, more))) not in models:
            models[key] = build_model(spec, dataset, seed, **more)
        return models[key]

    with patch.object(seat_data, "load_examples", examples), patch.object(horizontal, "build_model", model):
        yield


@cache
@building_once()
def courses(name):
    """The course under each protection that it can have, with and without evaluation by clients."""
    found = []
    noises = dict.fromkeys(("plain", *COORDINATED, *GOSSIPING))
    for sums, noise, evaluate in product((*PRIVACY, HOOD), noises, ("", "none", "clients")):
        if evaluate or (sums, noise) == ("plain", "plain"):
            with suppress(ConfigError):
                found.append(Course(prepare(from_mapping(tables_under(name, sums, noise, evaluate)))))
    assert found
    return found


def covering(courses):
    """Enough courses to have each protocol of sums, each proof, and each noise and evaluation with and without sums."""

    def features(course):
        terms = course.terms
        protection = (bool(terms.sums), terms.noise.mode, terms.settings.evaluate)
        return {terms.sums, protection, *proofs_needed(course).items()}

    left = [(course, features(course)) for course in courses]
    while left:
        course, covered = max(left, key=lambda each: len(each[1]))
        yield course
        left = [(other, rest - covered) for other, rest in left if rest - covered]


def handlers(roles):
    """The message that each handler takes, by its function. A role shares the handlers that it inherits."""
    return {inspect.getattr_static(role, name): kind for role in roles for name, kind in handled_by(role)}


# -- a course in progress ----------------------------------------------------------------------------------------------


@dataclass
class Seat:
    """A node, and the tap on it. `sent` has each message with its receiver, and the charges in the ledger by then."""

    node: Node
    roles: tuple
    charges: list
    sent: list = field(default_factory=list)

    def sending(self, peer, body):
        self.sent.append((peer, body, len(self.charges)))

    def received(self, peer, content):
        pass

    def last(self, kind):
        """The last message of a type that this node has sent."""
        return decode(kind, next(body for _, body, _ in reversed(self.sent) if body.tag == kind.tag).content)

    async def ask(self, other, request):
        peer = self.node.peer(other.node.id)
        await until(lambda: peer.connected)
        return await peer.ask(request)


def own_code(setup):
    settings = setup.config.course
    layout = ArrayLayout(setup.plain_layout)
    trainer = ArrayTrainer(lambda params: (params, 20, 0.5), layout, score=lambda weights: (0.5, 0.5, 20))
    trainer.duties = AllowedRequests.of(settings.name, settings.rounds, settings.evaluate)
    return trainer


class Gated(Inline):
    """Computes nothing until the gate is open, so that a course stays in its first round."""

    def __init__(self):
        super().__init__()
        self.gate = asyncio.Event()

    async def run_all(self, jobs):
        await self.gate.wait()
        return await super().run_all(jobs)


@asynccontextmanager
async def begun(course):
    """Begin a course. Gives the seats, and a function that plays it to its end, after which the nodes still answer.

    The last seat is a client with its own code, if the course accepts one.
    """
    setup, compute = course.setup, Gated()
    setup = replace(setup, budgets=setup.budgets and replace(setup.budgets, accounts={}))
    network, register, seats = MemoryNetwork(), Register(setup.topology.n), []
    async with asyncio.timeout(3600), AsyncExitStack() as stack:
        for number in range(setup.topology.n):
            is_own = number == setup.topology.n - 1 and course.accepts_own_code
            roles, members = (
                (own_code(setup),) if is_own else setup.roles(number, compute),
                register.membership(number),
            )
            transport = network.transport(members.own.id, signer=SimulatedSigner(members.own.id))
            contacts = [each.node.id for each in seats] if setup.has_overlay else []
            members = Membership(members.own) if setup.has_overlay else members
            node = Node(*roles, transport=transport, listen=members.own.id, peers=contacts, members=members)
            charges = setup.budgets.accounts[number].ledger.charges if setup.budgets else []
            seats.append(Seat(await stack.enter_async_context(node), roles, charges))
            node.dispatch.tap = seats[-1]
        runs = [asyncio.create_task(seat.node.run()) for seat in seats]
        for run in runs:
            stack.callback(run.cancel)

        async def finish():
            compute.gate.set()
            ended, _ = await asyncio.wait(runs, timeout=60)  # some gossip nodes stay until their neighbours leave
            assert [run.result() for run in ended]

        yield seats, finish


# -- the proofs. Each gets the course, its seats, and the seat that has the handler ------------------------------------


def server_of(seats, seat):
    """The seat that has asked a client to train; None if none has."""
    orders = {(seat.node.id, Train.tag), (seat.node.id, Enlist.tag), (seat.node.id, Match.tag)}
    return next((each for each in seats if any((to, body.tag) in orders for to, body, _ in each.sent)), None)


def evaluation(setup):
    return Evaluate(0, setup.learner(0, Inline()).tensors(setup.model.initial), each=True)


async def refuses_to_evaluate(setup, seats, seat):
    server = server_of(seats, seat)
    with pytest.raises(RemoteError, match=r"course\.evaluate does not include clients|course\.privacy forbids"):
        await server.ask(seat, evaluation(setup))


async def refuses_to_measure_its_update(setup, seats, seat):
    with pytest.raises(RemoteError, match="scale is public"):
        await server_of(seats, seat).ask(seat, MeasureExtents(bytes(16), [0, 1, 2], []))


async def refuses_to_add_its_metrics(setup, seats, seat):
    server = server_of(seats, seat)
    with pytest.raises(RemoteError, match=r"course\.evaluate"):
        await server.ask(seat, EvaluateHidden(0, evaluation(setup).params))
    with pytest.raises(RemoteError, match="not evaluated"):
        await server.ask(seat, AddMetrics(()))


async def passes_on_that_its_clients_refuse(setup, seats, seat):
    server = server_of(seats, seat)
    score = await server.ask(seat, evaluation(setup))
    assert (score.rating.metrics, score.rating.num_examples, score.clients) == ({}, 0, {})


async def refuses_to_train_in_the_clear(setup, seats, seat):
    server = server_of(seats, seat)
    with pytest.raises(RemoteError, match=r"course\.privacy forbids"):
        await server.ask(seat, Train(0, server.last(Enlist).params))


async def refuses_to_send_its_bins(setup, seats, seat):
    with pytest.raises(RemoteError, match=r"course\.send"):
        await server_of(seats, seat).ask(seat, FetchBins())


OWN_PROOFS = (MeanOfModels.tag, PlainSlice.tag, MaskedSlice.tag)


def is_charged_before_it_leaves(kind):
    """A proof that the n-th answer of this kind to any peer left after the n-th charge."""

    async def proof(setup, seats, seat):
        answers = Counter()
        for peer, body, charges in seat.sent:
            if body.reveals is kind and body.tag not in OWN_PROOFS:
                answers[peer] += 1
                assert answers[peer] <= charges
        assert set(answers.values()) == {ROUNDS}

    return proof


async def charges_each_update_and_gives_no_further_one(setup, seats, seat):
    await is_charged_before_it_leaves(Reveals.UPDATE)(setup, seats, seat)
    server = server_of(seats, seat)
    is_elected = terms_of(setup.config).settings.is_elected  # nobody leads now
    with pytest.raises(RemoteError, match="is not the leader") if is_elected else pytest.raises(RemoteSpent):
        await server.ask(seat, replace(server.last(Train), round=0))


async def gives_only_slices_of_charged_updates_and_of_their_sum(setup, seats, _):
    seat, other = seats[1], seats[2]
    charged = [charges for to, body, charges in seat.sent if to == other.node.id and body.tag in OWN_PROOFS]
    assert charged == [round + 1 for round in range(ROUNDS) for _ in ("update", "sum")]
    with pytest.raises(RemoteError, match="does not have that slice"):
        await other.ask(seat, FetchSlice(Slice(1, "00", 0, 64)))


async def gives_slices_only_within_a_session(setup, seats, _):
    with pytest.raises(RemoteError, match="not in that session"):
        await seats[2].ask(seats[1], AwaitSlice("00", SlicePlace(1, 0, 64, is_sum=False)))


async def gives_pieces_only_of_the_update_that_it_has_masked(setup, seats, seat):
    await is_charged_before_it_leaves(Reveals.MASKED_UPDATE)(setup, seats, seat)
    server = server_of(seats, seat)
    with pytest.raises(RemoteError, match=r"does not have that piece|does not take part in this session"):
        await server.ask(seat, FetchUpload(server.last(Enlist).session, 0, 64))


async def gives_only_the_update_that_the_leader_has_got(setup, seats, _):
    await is_charged_before_it_leaves(Reveals.UPDATE)(setup, seats, seats[1])
    with pytest.raises(RemoteError, match="does not have an update of that round"):
        await seats[2].ask(seats[1], FetchUpdate(ROUNDS))


async def gives_only_a_mean_of_models_that_have_left(setup, seats, seat):
    learner = setup.learner(0, Inline())
    pulled = learner.vector((await seats[seats.index(seat) - 1].ask(seat, Pull(0))).params)
    if isinstance(seat.roles[0], SummingMixer):  # no model has left it, except in a sum
        assert torch.equal(pulled, setup.model.initial)
        return
    await is_charged_before_it_leaves(Reveals.OWN_MODEL)(setup, seats, seat)
    torch.testing.assert_close(pulled, mean_of_sent_models(learner, seats), atol=1e-4, rtol=0)


def mean_of_sent_models(learner, seats):
    kinds = {kind.tag: kind for kind in package_classes() if issubclass(kind, Model)}
    models = [next(body for _, body, _ in reversed(each.sent) if body.tag in kinds) for each in seats]
    return torch.stack([learner.vector(decode(kinds[body.tag], body.content).params) for body in models]).mean(0)


async def agrees_only_on_models_that_have_left(setup, seats, seat):
    learner, asker = setup.learner(0, Inline()), seats[seats.index(seat) - 1]
    answers = [await asker.ask(seat, request) for request in (FetchLastModel(), FetchAgreed())]
    sent = (body for each in seats for _, body, _ in each.sent if body.tag == MeanOfModels.tag)
    for answer in (*answers, *(decode(MeanOfModels, body.content) for body in sent)):
        torch.testing.assert_close(
            learner.vector(answer.params), mean_of_sent_models(learner, seats), atol=1e-4, rtol=0
        )


REFUSALS = {
    Trainer.evaluate: refuses_to_evaluate,
    ArrayTrainer.evaluate: refuses_to_evaluate,
    Edge.evaluate: passes_on_that_its_clients_refuse,
    PledgedTrainer.evaluate: refuses_to_evaluate,
    PledgedTrainer.add_metrics: refuses_to_add_its_metrics,
    PledgedTrainer.measure_extents: refuses_to_measure_its_update,
    PledgedTrainer.train: refuses_to_train_in_the_clear,
    BoostPassiveParty.fetch_bins: refuses_to_send_its_bins,
}
"""For handlers whose reply is not in the table of what leaves. They are called in the first round."""

CHARGES = {
    Trainer.train: charges_each_update_and_gives_no_further_one,
    PledgedTrainer.measure_extents: is_charged_before_it_leaves(Reveals.MASKED_EXTENTS),
    SecretTrainer.mask: is_charged_before_it_leaves(Reveals.MASKED_UPDATE),
    SecretTrainer.give_piece: gives_pieces_only_of_the_update_that_it_has_masked,
    SpreadSumMember.mask: is_charged_before_it_leaves(Reveals.MASKED_UPDATE),
    Slicer.fetch_slice: gives_only_slices_of_charged_updates_and_of_their_sum,
    Slicer.await_slice: gives_slices_only_within_a_session,
    UpdateExchange.give: gives_only_the_update_that_the_leader_has_got,
    SummingMixer.measure: is_charged_before_it_leaves(Reveals.MASKED_EXTENTS),
    SummingMixer.give: is_charged_before_it_leaves(Reveals.MASKED_UPDATE),
    Gossiping.pull: gives_only_a_mean_of_models_that_have_left,
    **dict.fromkeys((Agreeing.gather, Agreeing.agreed, Agreeing.last_model), agrees_only_on_models_that_have_left),
}
"""For handlers that answer with the update of a site, in a course with noise. They are called after the last round."""


def proofs_needed(course):
    """The proof for each handler that the declaration of its reply does not settle. Fails if there is none."""
    needed, terms = {}, course.terms
    for handler, kind in handlers(course.roles).items():
        replies = {reveals_of(reply) for reply in answer_of(kind).kinds} if issubclass(kind, Request) else set()
        if handler is Slicer.fetch_slice:  # it gives what its client would have sent; the run shows which reply it uses
            replies = {Reveals.MASKED_UPDATE if terms.sums else Reveals.UPDATE}
        if handler is Slicer.await_slice and not terms.sums:  # only a masked session has a plan of slices
            replies = set()
        if Reveals.MASKED_EXTENTS not in course.listed and kind in (Share, SpreadShare):  # the run shows its reply
            replies.discard(Reveals.MASKED_EXTENTS)
        if not replies <= course.listed:
            assert handler in REFUSALS, f"{handler.__qualname__} reveals what is not listed; show that it refuses"
            needed[handler] = REFUSALS[handler]
        elif (replies & OF_ONE_SITE and not terms.noise.plain) or (Reveals.MIXED_MODEL in replies and terms.sums):
            assert handler in CHARGES, f"{handler.__qualname__} gives an update; show that it charges the ledger"
            needed[handler] = CHARGES[handler]
    return needed


async def prove(proofs, setup, seats):
    for handler, proof in proofs.items():
        having = [seat for seat in seats if handler in handlers(map(type, seat.roles))]
        await proof(setup, seats, next((seat for seat in having if server_of(seats, seat)), having[0]))


# -- the tests ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "choose"),
    [
        *((name, list) for name in (*OF_EACH_KIND, *VARIANTS)),
        *(case for name in ALGORITHMS if name not in OF_EACH_KIND for case in ((name, covering), full(name, list))),
    ],
)
async def test_each_handler_refuses_charges_or_is_listed(name, choose, monkeypatch):
    if name == "fedavg, elected":  # as in a large group
        monkeypatch.setattr(spreader, "SPREAD_FROM_RECEIVERS", 2)
        monkeypatch.setattr(spreader, "SPREAD_FROM_BYTES", 1)
    for course in choose(courses(name)):
        setup, terms, needed = course.setup, course.terms, proofs_needed(course)
        print(name, terms.sums, terms.noise.mode, terms.settings.evaluate)  # shown if the test fails
        async with begun(course) as (seats, finish):
            if refusals := {handler: proof for handler, proof in needed.items() if handler in REFUSALS}:
                await until(lambda: any(server_of(seats, seat) for seat in seats))
                await asyncio.sleep(0.1)  # edges pass the request on
                await prove(refusals, setup, seats)
            probed = [len(seat.sent) for seat in seats]
            await finish()
            sent = {body.reveals for seat, at in zip(seats, probed, strict=True) for _, body, _ in seat.sent[at:]}
            assert sent <= course.listed, "a host would bar a message that the course needs"
            await prove({handler: needed[handler] for handler in needed if handler not in refusals}, setup, seats)


def test_the_courses_here_have_every_handler_of_the_package():
    """A role that none of them has needs an entry in VARIANTS, OF_EVERY_HOST, OF_THE_HUB or test_group_handlers.py."""
    plain = [Course(prepare(from_mapping(tables_of(name)))) for name in ALGORITHMS]
    protected = [course for name in ("fedavg", "dpsgd", *VARIANTS) for course in courses(name)]
    roles = {
        TableNode,
        MetricsPool,
        NeighbourSite,
        *OF_A_FLOWER_APP,
        *OF_A_POOLED_CALL,
        *OF_A_SCRIPTS_SERVER,
        *OF_A_FINISHED_RUN,
        *OF_A_NEW_LOOP,
        *OF_A_STOPPED_RUN,
        *OF_A_KEPT_ROUND,
        *OF_LATE_SITES,
        *OF_A_RELAY,
        *OF_A_SERVICE,
    }
    covered = handlers({*roles, *(role for course in (*plain, *protected) for role in course.roles)})
    covered |= {MaskingMember.reveal: None}  # courses and groups both reach it through their own `reveal`
    lacking = handlers(package_classes()).keys() - covered - PROBED_HANDLERS
    assert {handler.__qualname__ for handler in lacking} == set()


def test_every_protection_and_every_proof_is_used():
    chosen = [course for name in ("fedavg", "dpsgd", "hierarchical", *VARIANTS) for course in courses(name)]
    terms = [course.terms for course in chosen]
    assert {each.sums for each in terms} == {"", *PRIVACY[1:], HOOD}
    assert {each.noise.mode for each in terms} == {"plain", *COORDINATED, *GOSSIPING}
    assert {handler for course in chosen for handler in proofs_needed(course)} == {*REFUSALS, *CHARGES}


@pytest.mark.smoke
def test_a_client_without_torch_takes_no_seat_in_a_protected_course():
    """It can neither mask its update nor add noise, so its handlers must never run there."""
    for course in courses("fedavg"):
        terms = course.terms
        found = breaches(Policy(unmasked=True), terms, SiteFacts(own_code=True, without_torch=True))
        refuses = any(each.binding for each in found)
        assert refuses == (bool(terms.sums) or not terms.noise.plain)
