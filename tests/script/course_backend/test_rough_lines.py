"""One site's connections break sooner than any transfer ends. Each large message arrives, and little of it twice."""

import asyncio
import math
from contextlib import suppress

import numpy as np
import pytest

import p2pfl
from p2pfl.consensus import replica
from p2pfl.node.settings import OF_HOSTS
from p2pfl.script.course_backend.run.missed_end import EndWatch
from p2pfl.studies.trainings.plan import TrainingOutcome
from p2pfl.studies.trainings.published import FetchPart, FilePart, download, fingerprint, read_part
from p2pfl.sums.sliced import pieces
from tests.link.rough_lines import BYTES_PER_SECOND, DELAY_SECONDS, RoughLines

pytestmark = pytest.mark.slow
SITES, WEIGHTS = 4, 1_500_000
MODEL_BYTES = 4 * WEIGHTS
LASTS_SECONDS = 12
NAMES = [f"site{number}" for number in range(SITES)]
PEERS, STAR = {"topology": "peers"}, {"topology": "star", "sites": SITES}
COLUMNS = {  # the arguments of the Group; the tags of first weights, updates and means; that of catching up
    "peers": (PEERS, {"Fetched", "MaskedSlice"}, "Fetched"),
    "peers-in-pieces": (PEERS, {"Fetched", "MaskedPiece"}, "Fetched"),
    "peers-unmasked": (PEERS | {"masked": False}, {"Fetched", "group/plain"}, "Fetched"),
    "star": (STAR, {"Enlist", "Masked", "Finish"}, "Enlist"),
    "star-in-pieces": (STAR, {"Enlist", "MaskedPiece", "Finish"}, "Enlist"),
    "star-unmasked": (STAR | {"masked": False}, {"Train", "Update", "Finish"}, "Train"),
    "ring": ({"topology": "ring", "masked": False}, {"FirstWeights", "Model", "MeanOfModels"}, "Pulled"),
}
assert LASTS_SECONDS * BYTES_PER_SECOND < MODEL_BYTES / SITES, "a link is too short even for one slice"


def step_of(name, round):
    return np.random.default_rng([NAMES.index(name), round]).standard_normal(WEIGHTS, np.float32)


def first_of(name):
    """Each site begins with other weights, so the first ones must travel."""
    return step_of(name, 1000)


def node_on(lines, name, **arguments):
    return p2pfl.Node(transport=lines.transport(name), listen=name, name=name, settings=OF_HOSTS, **arguments)


class Run:
    """`away`: the rounds that the site with the rough line misses, because its program has stopped."""

    def __init__(self, column, lines, folder, rounds, away=range(0)):
        self.arguments = COLUMNS[column][0]
        self.has_server = "sites" in self.arguments
        self.lines = lines
        self.folder = folder
        self.rounds = rounds
        self.away = away
        self.counted = {name: {} for name in NAMES}
        self.models = {}

    async def play(self):
        async with asyncio.timeout(7200), asyncio.TaskGroup() as tasks:
            if self.has_server:
                tasks.create_task(self._serve())
            for name in NAMES:
                tasks.create_task(self._live(name))
        return self

    def _group(self, node, peers):
        consents = bool(self.away) and node.name == self.lines.rough
        options = {"may_be_left_out": consents, "accept": "other_first_weights", **self.arguments}
        return p2pfl.Group(node, peers=peers, folder=self.folder / node.name, **options)

    async def _serve(self):
        async with node_on(self.lines, "server") as node:
            await self._group(node, ()).serve()

    async def _live(self, name):
        await asyncio.sleep(NAMES.index(name) / 2)  # a server takes the weights of the first site
        if name == self.lines.rough and self.away:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as life:
                    await self._train(name, life)
            while len(self.counted[NAMES[0]]) < self.away.stop:  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(1)
        await self._train(name)

    async def _train(self, name, life=None):
        model = {"w": first_of(name)}
        async with node_on(self.lines, name) as node, self._group(node, ["server"] * self.has_server or NAMES) as group:
            async for round in group.rounds(model, self.rounds):
                if life is not None and round.number == self.away.start:
                    life.reschedule(0)
                await asyncio.sleep(100 if self.away else 1)  # the others must not end while a site catches up
                model["w"] += step_of(name, round.number)
                await round.average()
                self.counted[name][round.number] = round.counted
        self.models[name] = model["w"]


async def calm_and_rough(column, rough, folder, monkeypatch, **arguments):
    """Gives the rough run, in which no kind of message has taken 1.5 times the bytes of a calm one."""
    if column.endswith("in-pieces"):
        monkeypatch.setattr(pieces, "IN_PIECES_FROM", WEIGHTS)
        monkeypatch.setattr(pieces, "_WORDS_UNDER_WAY", 1 << 20)
    runs = []
    for lasts_seconds in (math.inf, LASTS_SECONDS):
        with monkeypatch.context() as patch:
            lines = RoughLines(rough, lasts_seconds, patch)
            runs.append(await Run(column, lines, folder / str(lasts_seconds), **arguments).play())
    calm, run = runs
    assert run.lines.breaks > 10
    for tag, sent in run.lines.sent.items():
        assert sent <= 1.5 * max(calm.lines.sent[tag], MODEL_BYTES), tag
    for model in run.models.values():
        np.testing.assert_array_equal(model, run.models[rough])
    return run


@pytest.mark.parametrize("rough", ["site0", "site2"])  # the first site leads, and gives its weights
@pytest.mark.parametrize("column", COLUMNS)
async def test_first_weights_updates_and_means_arrive(column, rough, tmp_path, monkeypatch):
    run = await calm_and_rough(column, rough, tmp_path, monkeypatch, rounds=2)
    assert all(run.lines.sent[tag] >= MODEL_BYTES for tag in COLUMNS[column][1])
    assert run.counted == {name: {0: True, 1: True} for name in NAMES}
    first = run.models[rough] - sum(step_of(name, round) for name in NAMES for round in range(2)) / SITES
    assert min(np.abs(first - first_of(name)).max() for name in NAMES) < 1e-3


@pytest.mark.parametrize("column", ["peers", "star", "ring"])
async def test_a_site_catches_up(column, tmp_path, monkeypatch):
    run = await calm_and_rough(column, "site2", tmp_path, monkeypatch, rounds=7, away=range(1, 5))
    assert run.lines.sent[COLUMNS[column][2]] >= MODEL_BYTES
    assert 2 not in run.counted["site2"]
    assert run.counted["site2"][6]


@pytest.mark.parametrize("is_asked", [False, True], ids=["not-asked", "asked"])
async def test_a_sum_is_kept_if_the_line_breaks_before_its_members_have_signed_it(is_asked, tmp_path, monkeypatch):
    lines = RoughLines("site0", math.inf, monkeypatch)
    collect_witnesses = replica.collect_witnesses

    async def collect_with_a_break(*arguments):
        if not lines.breaks:
            asyncio.get_running_loop().call_later(DELAY_SECONDS / 2, lines.break_all)
            if not is_asked:
                await asyncio.sleep(DELAY_SECONDS)
        return await collect_witnesses(*arguments)

    monkeypatch.setattr(replica, "collect_witnesses", collect_with_a_break)
    await Run("peers", lines, tmp_path, rounds=1).play()
    assert lines.breaks >= SITES - 1
    # Each of the leader's links carries a slice of an update and one of the sum, in both directions.
    assert lines.sent["MaskedSlice"] == pytest.approx((SITES - 1) * 4 * MODEL_BYTES / SITES, rel=0.01)


async def test_the_result_of_a_job_arrives(tmp_path, monkeypatch):
    published = tmp_path / "model.safetensors"
    published.write_bytes(first_of("site0").tobytes())

    class Publisher:
        @FetchPart.handler
        async def send_part(self, request: FetchPart, peer: p2pfl.Peer) -> FilePart:
            return read_part(tmp_path, request)

    lines = RoughLines("analyst", LASTS_SECONDS, monkeypatch)
    outcome = TrainingOutcome(files={published.name: fingerprint(published)})
    holder = node_on(lines, "site0")
    holder.add(Publisher())
    async with holder, node_on(lines, "analyst", peers=["site0"]) as node:
        (site,) = await node.linked()
        await download(site, "job", outcome, tmp_path / "fetched")
    assert (tmp_path / "fetched" / published.name).read_bytes() == published.read_bytes()
    assert lines.breaks > 3
    assert MODEL_BYTES < lines.sent[FilePart.tag] <= 1.5 * MODEL_BYTES


async def test_a_ring_ends_although_the_site_that_has_finished_first_is_gone(tmp_path, monkeypatch):
    """Site 2 says that it has finished and stops, while its neighbours still hand the final model to the slow site."""
    tell_taken = EndWatch.tell_taken

    async def stay_for_a_question(self):
        await tell_taken(self)
        await asyncio.sleep(2)

    monkeypatch.setattr(EndWatch, "tell_taken", stay_for_a_question)
    run = await Run("ring", RoughLines("site0", LASTS_SECONDS, monkeypatch), tmp_path, rounds=1).play()
    for name in NAMES:
        np.testing.assert_array_equal(run.models[name], run.models["site2"])
