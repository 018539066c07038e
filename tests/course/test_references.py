"""Code that a stored run names needs --code, unless the user has started the run or written the code."""

import shutil
from pathlib import Path

import orjson
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.references import NeedsPermission, seal_code
from p2pfl.course.run_files import SEAL

NET = """from pathlib import Path
from subprocess import run
from torch import nn
Path("imported").touch()
alias = run
def Net(outputs, weights=""):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, outputs))
"""
COURSE = 'course = {name = "fedavg", rounds = 1}\ntopology = {n = 2}\ndata = {subsample = 0.05}\n'


def work_as(user: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    user.mkdir(exist_ok=True)
    monkeypatch.chdir(user)
    monkeypatch.setenv("XDG_DATA_HOME", str(user.with_suffix(".data")))


@pytest.fixture(autouse=True)
def _at_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    work_as(tmp_path / "user", monkeypatch)


def write(name: str, text: str = NET) -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def simulated(code: str) -> Path:
    write(code.partition(":")[0])
    write("course.toml", COURSE)
    assert main(["simulate", "course.toml", "--model.name", code, "--run", "mine"]) == 0
    return Path("runs/mine")


def stored(folder: str, code: str, *, sealed: bool = False, **model: object) -> Path:
    course = to_mapping(from_mapping({"course": {"name": "fedavg"}, "model": {"name": code, **model}}))
    write(f"{folder}/course.json", orjson.dumps(course).decode())
    if sealed:
        seal_code(Path(folder), course)
    return Path(folder)


def needs_code(run: Path) -> bool:
    try:
        p2pfl.load_config(run)
    except NeedsPermission:
        return True
    return False


@pytest.mark.slow
def test_a_received_run_runs_its_code_only_with_permission(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    code = "./sent/net.py:Net"
    work_as(tmp_path / "sender", monkeypatch)
    shutil.copytree(simulated(code), "sent", dirs_exist_ok=True)
    write("sent/again.toml", f'{COURSE}model = {{name = "{code}"}}')
    shutil.copytree("sent", tmp_path / "user/sent")
    work_as(tmp_path / "user", monkeypatch)
    for command in (
        "predict sent new.npz", "evaluate sent", "simulate sent", "simulate sent/course.json", "check sent",
        "simulate sent/again.toml", "simulate sent --resume --course.rounds 2", "data show sent", "fuzz sent",
        "tune sent --over train.lr=0.1,0.2",
    ):  # fmt: skip
        assert main(command.split()) == 2, command
        assert capsys.readouterr().err.endswith(f"--code {code}\n"), command
    for function in (p2pfl.load_run, p2pfl.load_config, p2pfl.simulate):
        with pytest.raises(NeedsPermission) as raised:
            function("sent")
        assert f"code=['{code}']" in raised.value.__notes__[0]
    for command in ("report sent", "status sent", "runs --runs .", "simulate sent --model.name mlp"):
        assert main(command.split()) == 0, command
    assert main(["simulate", "sent", "--model.name", "logistic", "--model.start", "sent"]) == 0
    assert not Path("imported").exists()
    assert main(["evaluate", "sent", "--code", code]) == 0
    assert Path("imported").exists()


@pytest.mark.slow
def test_an_own_run_needs_no_permission_after_it_was_prolonged_or_moved(tmp_path: Path) -> None:
    run = simulated("./models/net.py:Net")
    assert main(["simulate", str(run), "--resume", "--course.rounds", "2"]) == 0
    for moved in (Path("best"), tmp_path / "archive"):
        p2pfl.load_run(shutil.copytree(run, moved))
    (run / SEAL).unlink()
    assert main(["simulate", str(run), "--resume", "--course.rounds", "3", "--code", "./models/net.py:Net"]) == 0
    assert needs_code(run)


def test_a_seal_is_for_one_course_user_and_working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = stored("run", "torch.nn:Linear", sealed=True).absolute()
    assert not needs_code(run)
    shutil.copy(run / SEAL, stored("changed", "os:system"))
    assert needs_code(Path("changed"))
    monkeypatch.chdir(tmp_path)
    assert needs_code(run)
    monkeypatch.chdir(run.parent)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "other"))
    stored("theirs", "os:system", sealed=True)
    assert needs_code(run)


@pytest.mark.parametrize("code", ["./run/net.py:Net", "run.net:Net", "run:Net", "./run/out/net.py:Net", "link:Net"])
def test_a_seal_does_not_cover_code_inside_the_run_folder(code: str) -> None:
    run = stored("run", code, sealed=True)
    Path("run/out").symlink_to("..")
    Path("link.py").symlink_to("run/net.py")
    assert needs_code(run)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "needed"),
    [
        ("./own_net.py:Net", False),
        ("own_net:Net", False),
        ("./own_net.py:run", True),
        ("./own_net.py:alias", True),
        ("./sent/net.py:Net", True),
        ("sent.net:Net", True),
        ("./sent/link.py:Net", True),
        ("./link.py:Net", True),
        ("./missing.py:Net", True),
        ("os:system", True),
        ("subprocess:run", True),
    ],
)
def test_a_run_without_a_seal_may_name_only_the_users_own_files(
    code: str, needed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("own_net.py", "subprocess.py", "sent/net.py", "sent/__init__.py"):
        write(name)
    Path("sent/link.py").symlink_to("../own_net.py")
    Path("link.py").symlink_to("sent/net.py")
    monkeypatch.syspath_prepend(Path.cwd())
    assert needs_code(stored("sent/run", code)) == needed
    assert not Path("imported").exists()


def test_own_files_need_permission_if_the_run_names_a_file_or_is_the_working_folder() -> None:
    write("net.py")
    assert needs_code(stored("sent", "./net.py:Net", parameters={"weights": "sent/weights.pt"}))
    assert needs_code(stored(".", "./net.py:Net"))
    assert not needs_code(Path("course.json"))  # a course file of the user
    write("log.txt", "")
    assert needs_code(Path("course.json"))


def test_the_algorithm_of_a_received_run_is_not_imported() -> None:
    write("sent/mine.py")
    write("sent/course.json", '{"course": {"name": "./sent/mine.py:MINE"}}')
    assert needs_code(Path("sent"))
    assert main(["predict", "sent", "new.csv"]) == 2
    assert not Path("imported").exists()


def test_a_run_goes_on_if_it_cannot_be_sealed(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    write("file")
    monkeypatch.setenv("XDG_DATA_HOME", str(Path("file").absolute()))
    assert needs_code(stored("run", "torch.nn:Linear", sealed=True))
    assert "XDG_DATA_HOME" in caplog.text
