"""On hosts, a course that names no privacy has masks, or is refused until the sites accept that it has none."""

import asyncio
from pathlib import Path

import pytest
import torch

import p2pfl
from p2pfl.cli.doctor.doctor import _hashes_of
from p2pfl.cli.hub_search import open_search
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.config import changed_settings, course_hash, from_mapping, load_config, to_mapping
from p2pfl.course.hosting.joining.resume import begin
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.stored_settings import with_stored_defaults
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.run_files import store_given_settings
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.course.simulation.notes import start_lines
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.studies.runners.training_jobs import TrainingJobs
from p2pfl.terminal.console import Display
from p2pfl.wire.packet import Body
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.kit import Sites, patients, played
from tests.course.hosting.test_own_files import hosted as run_on_hosts
from tests.course.hosting.test_own_files import table

pytestmark = pytest.mark.slow
SENDERS = [
    name for name, entry in CATALOGUE.items() if entry.kind not in ("tables", "vertical") and entry.sends != "nothing"
]
MASKED = """fedavg hierarchical fedprox scaffold feddyn fedopt fedavgm diloco fednova qfedavg fedswa entropysgd flit
fedbn fedper lgfedavg ditto fedrep fedbabu perfedavg fedem fedproto fedmd pfedme apfl dpsgd""".split()  # noqa: SIM905
NEEDS = {
    "dpsgd": "--topology.family full",
    "hierarchical": "--topology.n 9",
    "feddf": "--data.public 0.1",
    "fedmd": "--data.public 0.1",
    "fedbn": "--course.private *.bias",
}
TORUS = "--course.name dpsgd --topology.family torus --topology.n 9"
IN_THE_CLEAR = {Reveals.UPDATE, Reveals.OWN_MODEL, Reveals.PLAIN_SUMS}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("course.toml").write_text('[course]\nname = "fedavg"\nrounds = 1\n[topology]\nn = 4\n')


@pytest.fixture
def wiretap(monkeypatch: pytest.MonkeyPatch) -> set[Reveals]:
    """The kinds of all messages that any node has encoded for the wire."""
    kinds, init = set(), Body.__init__

    def tapped(body: Body, *arguments, **named) -> None:
        init(body, *arguments, **named)
        kinds.add(body.reveals)

    monkeypatch.setattr(Body, "__init__", tapped)
    return kinds


class Agreeing(Sites):
    """Hosts that all give the same options, the hub too."""

    def __init__(self, base: Path, config, **words: bool) -> None:
        super().__init__(base, config)
        self.unmasked = words.pop("unmasked", False)
        self._words = words

    def enrolment(self, node, data="", **options):
        return super().enrolment(node, data, **options, **self._words)


def has_runs() -> bool:
    return any(Path().glob("runs/*/"))


def initialised(*options: str) -> str:
    """The course file that `p2pfl init` writes."""
    Path("course.toml").unlink()
    assert main(["init", *options]) == 0
    return Path("course.toml").read_text()


def hosted(options: str = ""):
    return host_command(["--course", "course.toml", "--listen", "127.0.0.1:0", *options.split()])


@pytest.mark.parametrize(
    "name", [name if name in MASKED else pytest.param(name, marks=pytest.mark.sockets) for name in SENDERS]
)
async def test_each_algorithm_is_masked_on_hosts_or_refused_with_the_word(
    name: str, tmp_path: Path, wiretap: set[Reveals]
) -> None:
    options, config, data = hosted(f"--course.name {name} --data.subsample 0.2 {NEEDS.get(name, '')}")
    assert config.shape.masks_updates == (name in MASKED)
    if name not in MASKED:
        with pytest.raises(PolicyError, match=r"cannot have secure aggregation \(.+\).*--unmasked") as refusal:
            await TrainerNode(options, config, data).run()
        assert refusal.value.rules == ("unmasked",) and not has_runs()
        return
    sites = Agreeing(tmp_path, config, may_be_left_out=bool(config.shape.absence_cause))
    await played(sites, dict.fromkeys(range(1, config.topology.n), ""))
    of_edges = {Reveals.UPDATE} if name == "hierarchical" else set()  # they pass on the means of their clients
    assert Reveals.MASKED_UPDATE in wiretap and wiretap & IN_THE_CLEAR == of_edges


UNEQUAL = "--partition.scheme lognormal --data.subsample 0.3 --course.rounds 2"


@pytest.mark.parametrize("name", MASKED)
async def test_masked_hosts_of_unequal_sizes_get_the_model_of_their_simulation(name: str, tmp_path, wiretap) -> None:
    options = f"--course.name {name} {UNEQUAL} {NEEDS.get(name, '')}"
    config, plain = hosted(options)[1], prepare(hosted(f"{options} --unmasked")[1])
    sizes = [len(shard) for shard in plain.shards.values()]
    assert max(sizes) > 2 * min(sizes)
    sites = Agreeing(tmp_path, config, may_be_left_out=bool(config.shape.absence_cause))
    models = await played(sites, dict.fromkeys(range(1, config.topology.n), ""))
    assert Reveals.MASKED_UPDATE in wiretap and Reveals.ROW_COUNTS not in wiretap
    simulated = await asyncio.to_thread(p2pfl.simulate, plain.config)
    differences = (models[0] - simulated.params).abs()
    # Rounding can flip a ReLU for one example, which moves the weights of that unit alone.
    assert differences.quantile(0.9) < 1e-5 and differences.max() < 1e-2


@pytest.mark.sockets
@pytest.mark.parametrize(
    ("course", "family"),
    [
        pytest.param({"name": "dpsgd", "privacy": "secagg-hood"}, "full", id="gossip"),
        pytest.param({"name": "fedavg", "privacy": "secagg", "server_trains": True}, "star", id="server"),
        pytest.param(
            {"name": "fedavg", "privacy": "secagg+consistency", "server_trains": True, "coordinator": "elect"},
            "star",
            id="peers",
        ),
    ],
)
async def test_a_host_stops_before_its_rows_make_a_sum_its_own_model(course, family, tmp_path: Path) -> None:
    def rows(seat: int):
        return {name: cells * 30 if seat == 3 else cells[:30] for name, cells in table(seat).items()}

    tables = {"course": course | {"rounds": 2}, "topology": {"family": family, "n": 4}, "train": {"steps": 1}}
    tables |= {"data": {"source": "mine.csv", "label": "diagnosis"}}
    words = {seat: ["--may-be-left-out", "--fresh"] for seat in range(4)}
    with pytest.raises(ExceptionGroup) as caught:
        await run_on_hosts(tmp_path, tables, data=rows, options=words)
    assert caught.group_contains(PolicyError, match=r"at least 9\d % .*--unequal-sums")
    words[3].append("--unequal-sums")
    assert all(host.report for host in await run_on_hosts(tmp_path, tables, data=rows, options=words))


def test_an_unfinished_run_of_masked_gossip_keeps_its_equal_weights() -> None:
    masked = "--course.name dpsgd --topology.family full --course.privacy secagg-hood"
    options, begun, _ = hosted(f"{masked} --course.weights equal")
    with begin(options, RunMark("run", course_hash(begun), "me", 0), to_mapping(begun)).folder as folder:
        store_given_settings(folder.path, changed_settings(begun))
    _, config, data = hosted(masked)
    resumed = with_stored_defaults(options, "me", config, Display(as_json=False, total=0), (), data)
    assert course_hash(config) != course_hash(begun) == course_hash(resumed)


async def test_three_hosts_of_init_send_no_update_and_get_the_plain_model(tmp_path: Path, wiretap, capsys) -> None:
    files = [patients(tmp_path / f"{seat}.csv", 200) for seat in range(3)]
    assert "mask" in initialised("--data", files[0], "--label", "diagnosis", "--course.rounds", "2")
    assert "--unmasked" not in capsys.readouterr().out
    others = {1: files[1], 2: files[2]}
    masked = await played(Agreeing(tmp_path / "masked", hosted()[1]), others)
    assert Reveals.MASKED_UPDATE in wiretap and not wiretap & IN_THE_CLEAR
    plain = await played(Agreeing(tmp_path / "plain", hosted("--unmasked")[1], unmasked=True), others)
    assert Reveals.UPDATE in wiretap
    torch.testing.assert_close(masked[0], plain[0], rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("", ""),
        ("--topology.n 3 --course.server-trains", ""),
        ("--topology.n 3 --course.coordinator peers", ""),
        ("--topology.n 3", "can finish with 2 sites"),
        ("--topology.n 3 --course.name fedper", "can finish with 2 sites"),
        ("--course.name hierarchical --topology.n 7", "can finish with 2 sites"),
        ("--topology.open", "topology.least"),
        ("--course.name dpsgd", "has 2 neighbours"),
        (TORUS, "course.weights to 'equal'"),
        (f"{TORUS} --course.weights equal", ""),
        ("--course.robust.rule median", "course.robust"),
        ("--compress.up.select top-k", "compress.up"),
    ],
)
def test_the_settings_decide_whether_there_are_masks(options: str, reason: str) -> None:
    _, config, data = hosted(options)
    assert config.shape.masks_updates == (not reason) == (not data.why_unmasked) and reason in data.why_unmasked
    prepare(config)


def test_only_the_option_and_the_file_choose_a_plain_course() -> None:
    assert not hosted("--unmasked")[1].shape.masks_updates
    assert not hosted("--course.privacy plain")[1].shape.masks_updates
    assert hosted("--unmasked --course.privacy additive")[1].course.privacy == "additive"
    Path("policy.toml").write_text("unmasked = true\n")
    options, config, _ = hosted("--policy policy.toml")
    assert options.unmasked and config.shape.masks_updates
    assert _hashes_of(Path("course.toml"), ()) == (course_hash(config), course_hash(hosted("--unmasked")[1]))


def test_a_simulation_stays_plain_without_a_note() -> None:
    setup = prepare(load_config("course.toml"))
    assert not setup.config.shape.masks_updates and not any("plain" in line for line in start_lines(setup))


@pytest.mark.parametrize(("then", "now"), [("--unmasked", ""), ("", "--unmasked")])
def test_an_unfinished_run_keeps_its_privacy(then: str, now: str) -> None:
    options, begun, _ = hosted(then)
    begin(options, RunMark("run", course_hash(begun), "me", 0), to_mapping(begun)).folder.close()
    _, config, data = hosted(now)
    assert config != begun == with_stored_defaults(options, "me", config, Display(as_json=False, total=0), (), data)


def test_a_plain_search_under_way_does_not_silently_begin_anew() -> None:
    search = "--listen 127.0.0.1:1 --over train.lr=0.1,0.2 --scheduler grid"
    options, config, _ = hosted(f"{search} --unmasked")
    with open_search(options, config) as hub:
        _, trial = hub.trial(options)
    mark = RunMark("run", course_hash(trial), "me", 0, search="code", trial=1)
    with begin(options, mark, to_mapping(trial)).folder as folder:
        folder.end()
    with pytest.raises(ConfigError, match="--unmasked"), open_search(*hosted(search)[:2]):
        pass


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("", ""),
        ("--open", " --may-be-left-out"),
        ("--nodes 3", " --unmasked"),
        ("--algorithm fedbuff", " --unmasked"),
    ],
)
def test_init_has_enough_sites_or_says_why_there_are_no_masks(options: str, words: str, capsys) -> None:
    initialised(*options.split())
    said = capsys.readouterr().out
    assert f"p2pfl join INVITATION{words}  " in said
    assert hosted()[1].shape.masks_updates == ("no masked sums (" not in said) == (words != " --unmasked")


@pytest.mark.parametrize(
    ("sites", "named", "privacy"), [(3, {}, "secagg+consistency"), (2, {}, "plain"), (3, {"privacy": "plain"}, "plain")]
)
def test_the_training_of_a_study_takes_the_same_masks(sites: int, named: dict[str, str], privacy: str) -> None:
    tables = {"course": {"name": "fedavg", **named}, "topology": {"n": sites}}
    assert from_mapping(TrainingJobs.complete(None, tables)).course.privacy == privacy
