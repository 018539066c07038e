"""Every example runs, warns of nothing and says what it set out to say; every course file simulates."""

import re
import runpy
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from p2pfl.course.config import load_config
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
EXAMPLES = Path(__file__).parents[2] / "examples"

# One telling line of each, as a pattern over the whole of stdout.
LACKS = r"(?:WARNING: the result of group.average lacks site-\d.*\n)?"  # its place depends on the moment of the kill
TELLING = {
    "demo.py": r"\A5 sites start .*\n(?:round .* 5 sites .*\n){5}(site-\d), the leader, is killed\n"
    r"(?:round .* 5 sites .*\n)?round \d waits for \1, .*p2pfl leave-out .*\n.* consents .*\n\1 starts again.*\n"
    r"(?:round .* 5 sites .*\n|.* waits for \1.*\n){5,}site-\d is killed, and never returns\n"
    rf"{LACKS}(round .* leads .*\n{LACKS}){{6,8}}"
    r"WARNING: not every site was counted(?!.*127\.0\.0\.1).*site-\d.*\n\n"
    r"site-\d  model (\w+)  test accuracy (0\.9[3-9]\d+)\n(site-\d  model \3  test accuracy \4\n){3}"
    r"the models of the 4 survivors are EQUAL\nnext: .*simulate .*\n\Z",
    "embed_in_fastapi.py": r'^GET /temperatures: 200 \{"attic":21\.5,"cellar":12\.0\}$',
    "fedavg.py": r"^round 12: 4 updates, accuracy 0\.[89]",
    "gossip.py": r"^full +1\.000( +0\.000){6}",
    "gossip_privacy.py": r"^ring, models: solved for 8 others, relative error \de-0[4-9]\n"
    r"ring, with ldp: solved for 8 others, relative error \de\+0\d\n"
    r"ring, with decor: .*, relative error \de\+0\d\n"
    r"torus, models: solved for 4 others(.*\n)+torus, with secagg-hood: solved for 0 others",
    "hello.py": r"^house says: hello Emmy, you are guest number 2$",
    "hierarchical.py": r"^hierarchical: .*\n  accuracy 0\.9",
    "kmeans.py": r"^four nodes: (\[.*\])\none node:   \1$",
    "notebook.py": r"^after: accuracy 0\.",
    "own_algorithm.py": r"^fedavg: accuracy .*\nfedacg: accuracy 0\.\d+ 0\.\d+ 0\.[5-9]",
    "own_data.py": r"^patients: accuracy 0\.9\d+\nbatches: accuracy 0\.9",
    "own_message.py": r"^batteries: client 1 \d+ %, client 2 \d+ %, client 3 \d+ %$",
    "own_method.py": r'^three sites: \{"median":4(7\.99|8\.00)\d*,"rows":301\}\none place: 48\.0$',
    "own_model.py": r"^round 15  accuracy 0\.9",
    "privacy.py": r"^plain +99\.0 dB .* 100%(.*\n)+InconsistentServer: 5 of 5 clients refuse, unmasked: False$",
    "rumours.py": r"^Ada knows 2000 rumours(\n\w+ knows 2000 rumours){3}$",
    "shops.py": r"^each shop alone: error 1\.\d+\nwith common customers: error 0\.[234]",
    "tagger.py": r"^round 6  accuracy (0\.9|1\.0)",
    "vote.py": r"^more tea is accepted\n(more cake: .*\n){3,4}more cake is rejected$",
    "without_torch.py": r"^round 12  accuracy 0\.[89]",
}
# CI gives these a process of their own, and runs the next ones in its own, which saves the imports.
ALONE = (
    "demo.py",
    "embed_in_fastapi.py",
    "hello.py",
    "kmeans.py",
    "vote.py",
    "without_torch.py",
)
HERE = [name for name in TELLING if name not in (*ALONE, "gossip_privacy.py", "privacy.py")]


def test_each_example_has_its_telling_line() -> None:
    """group.py needs five processes; see test_group_example.py. demo.py runs train.py. See also test_embedding.py."""
    tested_apart = ["embed_in_aiohttp.py", "group.py", "test_five_sites.py", "train.py"]
    assert sorted([*TELLING, *tested_apart]) == sorted(path.name for path in EXAMPLES.glob("*.py"))


@pytest.mark.smoke
@pytest.mark.parametrize("name", TELLING)
def test_examples_say_what_they_show(name: str) -> None:
    text = (EXAMPLES / name).read_text(encoding="utf-8")
    assert text.startswith('"""')


@pytest.mark.sockets(patient=True)
@pytest.mark.parametrize("name", sweep(TELLING, ALONE))
def test_an_example_runs(name: str, tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", "-X", "dev", str(EXAMPLES / name)],
        capture_output=True, text=True, cwd=tmp_path, timeout=290, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(TELLING[name], done.stdout, re.MULTILINE), done.stdout
    # Development mode tells of steps of a loop that take over 0.1 s, such as the first import of aiohttp.
    said = [line for line in done.stderr.splitlines() if not re.match(r"Executing <.*> took [\d.]+ seconds$", line)]
    assert not [line for line in said if not line.startswith("note: ")]


@pytest.mark.sockets(patient=True)
@pytest.mark.parametrize("name", HERE)
def test_an_example_runs_in_this_process(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [name])
    monkeypatch.setattr("logging.config.dictConfig", lambda config: None)  # uvicorn's would close pytest's streams
    runpy.run_path(str(EXAMPLES / name), run_name="__main__")
    said = capfd.readouterr().out
    assert re.search(TELLING[name], said, re.MULTILINE), said


@pytest.mark.parametrize("path", sorted(EXAMPLES.rglob("*.toml")), ids=lambda path: path.stem)
def test_course_files_are_courses(path: Path) -> None:
    assert path.read_text(encoding="utf-8").startswith("# ")
    given = tomllib.loads(path.read_text(encoding="utf-8"))
    config = load_config(path)
    assert config.course.name == given["course"]["name"]
    assert config.topology.n == given.get("topology", {}).get("n", config.topology.n)
