"""The examples of deployment: their commands are those of this version, and they reach for no registry of their own."""

import http.client
import json
import re
import shlex
import shutil
import subprocess
import sys
import zipfile
from configparser import ConfigParser
from importlib.metadata import Distribution
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest

from p2pfl.cli.main import main
from p2pfl.cli.node_script import ScriptHostOptions
from p2pfl.cli.serve import ServeOptions
from p2pfl.course.hosting.node_process.network_access import new_invitation
from p2pfl.course.hosting.options import host_command
from p2pfl.course.status.board import StatusBoard
from p2pfl.host.monitoring.progress import CourseProgress
from p2pfl.host.monitoring.prometheus import NodeMetrics
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.diagnostics.loop_lag import LoopLag
from p2pfl.studies.sites.site_file import read_site_file
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.parser import parse
from tests.node.kit import make

DEPLOY = Path(__file__).parents[2] / "examples" / "deploy"
ROOT = DEPLOY.parents[1]


def read(name: str) -> str:
    return (DEPLOY / name).read_text(encoding="utf-8")


def instructions() -> list[tuple[str, str]]:
    """Those of the Dockerfile: what to do, and with what."""
    text = re.sub(r"\\\n\s*", "", re.sub(r"^#.*\n", "", read("Dockerfile"), flags=re.MULTILINE))
    return [(line.partition(" ")[0], line.partition(" ")[2].strip()) for line in text.splitlines() if line.strip()]


def listed(instruction: str) -> list[str]:
    """The words of an instruction that is given as a list."""
    [given] = [rest for name, rest in instructions() if name == instruction]
    words: list[str] = json.loads(given[given.index("[") :])
    return words


def yaml_of(name: str) -> Any:
    return pytest.importorskip("yaml").safe_load(read(name))


@pytest.fixture(params=["p2pfl-node.service", "p2pfl-site.service"])
def unit(request: pytest.FixtureRequest) -> ConfigParser:
    return read_unit(request.param)


def read_unit(name: str) -> ConfigParser:
    parser = ConfigParser(interpolation=None, strict=True, delimiters=("=",), comment_prefixes=("#",))
    parser.optionxform = str  # type: ignore[method-assign,assignment]  # names of systemd have capitals
    parser.read_string(re.sub(r"\\\n\s*", "", read(name)))
    return parser


def script_options(arguments: list[str]) -> ScriptHostOptions:
    return parse(ScriptHostOptions, arguments, "p2pfl node")


def as_course_among_peers(arguments: list[str]) -> list[str]:
    """The command with the changes that the README names."""
    course = [f"--course={ROOT / 'examples' / 'peers.toml'}", "--topology.n=3"]
    return [*(each for each in arguments if not each.endswith("train.py")), *course]


# -- systemd -----------------------------------------------------------------------------------------------------------


def test_the_unit_starts_a_node_of_this_version() -> None:
    program, command, *arguments = shlex.split(read_unit("p2pfl-node.service")["Service"]["ExecStart"])
    assert (Path(program).name, command) == ("p2pfl", "node")
    assert script_options(arguments).metrics_listen.startswith(":")  # this host only
    options, course, _ = host_command(as_course_among_peers(arguments))
    assert len(options.peers) == course.topology.n


def test_the_unit_starts_a_site_of_this_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    line = read_unit("p2pfl-site.service")["Service"]["ExecStart"].replace("/srv/p2pfl", str(tmp_path))
    program, *arguments = shlex.split(line)
    started: list[ServeOptions] = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "p2pfl.course.hosting.node_process.process.run_program", lambda options, _: started.append(options) or 0
    )
    (tmp_path / "heart.csv").write_text("age,ill\n50,1\n")
    (tmp_path / "invitation.txt").write_text(new_invitation("founder.example:7700").text)
    assert Path(program).name == "p2pfl" and main(arguments) == 0
    assert started[0].peers == ("founder.example:7700",) and started[0].listen
    assert [*read_site_file(tmp_path).data] == ["heart"]


def test_the_unit_goes_by_the_exit_codes(unit: ConfigParser) -> None:
    service = unit["Service"]
    assert service["Restart"] == "on-failure"
    assert service["RestartPreventExitStatus"] == str(int(Exit.MISTAKE))
    assert service["KillSignal"] == "SIGTERM"
    assert int(service["TimeoutStopSec"]) > 5


def test_the_unit_lets_a_node_list_the_addresses_of_its_host(unit: ConfigParser) -> None:
    assert "AF_NETLINK" in unit["Service"]["RestrictAddressFamilies"].split()


def test_the_unit_writes_nowhere_but_in_its_state_folder(unit: ConfigParser) -> None:
    service = unit["Service"]
    assert service["WorkingDirectory"] == f"/var/lib/{service['StateDirectory']}"
    assert service["ProtectSystem"] == "strict"
    assert service["NoNewPrivileges"] == "yes"
    assert service["CapabilityBoundingSet"] == ""
    assert "ReadWritePaths" not in service
    assert unit["Install"]["WantedBy"] == "multi-user.target"


# -- containers --------------------------------------------------------------------------------------------------------


def test_the_image_starts_a_node_that_is_not_root() -> None:
    assert listed("ENTRYPOINT")[:2] == ["p2pfl", "node"]
    assert [int(rest) for name, rest in instructions() if name == "USER"][-1] > 0
    assert [rest for name, rest in instructions() if name == "WORKDIR"][-1] == "/var/lib/p2pfl"


def test_the_image_takes_nothing_but_what_is_there() -> None:
    copied = [rest.split() for name, rest in instructions() if name == "COPY" and not rest.startswith("--from=build")]
    assert copied
    for *sources, _ in copied:
        assert all((ROOT / source).exists() and not ignored(ROOT / source) for source in sources)


def ignored(path: Path) -> bool:
    """Whether .dockerignore keeps a path out of the build. The last pattern that fits it or its folder decides."""
    relative, verdict = path.relative_to(ROOT), False
    for line in (ROOT / ".dockerignore").read_text(encoding="utf-8").splitlines():
        if line and not line.startswith("#"):
            pattern = re.escape(line.removeprefix("!")).replace(r"\*\*/", "(.*/)?").replace(r"\*", "[^/]*")
            if re.fullmatch(f"{pattern}(/.*)?", relative.as_posix()):
                verdict = not line.startswith("!")
    return verdict


def test_the_build_gets_no_keys_runs_or_environments() -> None:
    private = (".venv/bin/python", ".git/HEAD", "runs/a", "examples/deploy/network.key", "examples/.p2pfl/identity.key")
    assert [name for name in private if not ignored(ROOT / name)] == []


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run the steps of the Dockerfile's first stage, in a folder that stands in for the root of the container."""
    root = here = tmp_path_factory.mktemp("stage")
    for name, rest in takewhile(lambda step: step[0] != "FROM", instructions()[1:]):
        words = [f"{root}{word}" if word.startswith("/") else word for word in shlex.split(rest)]
        if name == "WORKDIR":
            here = Path(*words)
            here.mkdir()
        elif name == "COPY":
            for source in words[:-1]:
                _copy(ROOT / source, here / words[-1])
        else:
            assert (name, words[0]) == ("RUN", "pip")
            offline = ["--no-build-isolation", "--no-index"]  # hatchling is that of the tests
            subprocess.run([sys.executable, "-m", *words, *offline], cwd=here, check=True, timeout=300)
    [taken] = [rest.split()[1] for name, rest in instructions() if name == "COPY" and rest.startswith("--from=build")]
    [built] = Path(f"{root}{taken}").glob("*.whl")
    return built


def _copy(source: Path, target: Path) -> None:
    if source.is_dir():
        shutil.copytree(source, target, ignore=lambda folder, names: [n for n in names if ignored(Path(folder, n))])
    else:
        shutil.copy(source, target)


@pytest.mark.slow
def test_the_wheel_of_the_image_has_all_that_the_commands_need(wheel: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    package = (path for path in (ROOT / "p2pfl").rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    needed = [path.relative_to(ROOT) for path in package]
    needed += [
        Path("p2pfl", name, path.name) for name in ("examples", "topologies") for path in (ROOT / name).glob("*.toml")
    ]
    assert [path for path in needed if not (tmp_path / path).is_file()] == []
    [script] = next(Distribution.discover(path=[str(tmp_path)])).entry_points
    assert script.name == listed("ENTRYPOINT")[0]
    program = f"import {script.module} as m; assert m.__file__.startswith({str(tmp_path)!r}); m.{script.attr}()"
    command = [sys.executable, "-c", program, "topology", "list"]
    assert b"torus" in subprocess.run(command, cwd=tmp_path, check=True, stdout=subprocess.PIPE, timeout=120).stdout


@pytest.mark.parametrize(("answer", "left_with"), [(200, 0), (503, 1)])
def test_the_health_check_goes_by_the_status(answer: int, left_with: int, monkeypatch: pytest.MonkeyPatch) -> None:
    python, dash, program = listed("HEALTHCHECK")
    assert (python, dash) == ("python", "-c")
    asked: list[object] = []

    class Connection:
        status = answer

        def __init__(self, host: str, port: int, timeout: float) -> None:
            asked.append((host, port))

        def request(self, method: str, path: str) -> None:
            asked.append((method, path))

        def getresponse(self) -> Connection:
            return self

    monkeypatch.setattr(http.client, "HTTPConnection", Connection)
    with pytest.raises(SystemExit) as left:
        exec(program, {})
    assert int(left.value.code or 0) == left_with
    port = int(host_command([*listed("ENTRYPOINT")[2:], "--peers", "x:1"])[0].monitor.metrics_listen.partition(":")[2])
    assert asked == [("127.0.0.1", port), ("GET", "/healthz")]


def compose_command(name: str) -> list[str]:
    service = yaml_of("compose.yaml")["services"][name]
    return [word.replace("$$", "$") for word in (*service["entrypoint"], *service["command"])]


def test_compose_has_three_peers_for_a_script_or_a_course() -> None:
    services = yaml_of("compose.yaml")["services"]
    names = ["north", "south", "east"]
    assert [*services] == ["key", *names]
    for name in names:
        mounted = {target: source for source, target, *_ in (each.split(":") for each in services[name]["volumes"])}
        command = compose_command(name)
        arguments = command[command.index("node") + 1 :]
        assert mounted[str(script_options(arguments).script)] == "../train.py"
        for options in script_options(arguments), host_command(as_course_among_peers(arguments))[0]:
            assert options.name == name
            assert options.peers == tuple(f"{each}:7700" for each in names)
            assert str(options.network_key.parent) in mounted
        assert mounted["/var/lib/p2pfl"] == name
        assert services[name]["cap_drop"] == ["ALL"]


def _found_here(argument: str, mounted: dict[str, str]) -> str:
    """An argument with a file of the container where it lies on this host."""
    option, equals, value = argument.partition("=")
    source = mounted.get(value, "")
    return f"{option}={(DEPLOY / source).resolve()}" if equals and source.startswith(".") else argument


def test_compose_declares_what_it_mounts_and_builds_what_is_there() -> None:
    compose = yaml_of("compose.yaml")
    mounted = {volume.partition(":")[0] for service in compose["services"].values() for volume in service["volumes"]}
    assert {name for name in mounted if "/" not in name} == set(compose["volumes"])
    assert all((DEPLOY / name).is_file() for name in mounted if "/" in name)
    for service in compose["services"].values():
        assert (
            DEPLOY / service["build"]["context"] / service["build"]["dockerfile"]
        ).resolve() == DEPLOY / "Dockerfile"


def test_prometheus_asks_the_nodes_where_they_answer() -> None:
    services = set(yaml_of("compose.yaml")["services"]) - {"key"}
    [job] = yaml_of("prometheus.yml")["scrape_configs"]
    targets = [target for group in job["static_configs"] for target in group["targets"]]
    port = host_command([*listed("ENTRYPOINT")[2:], "--peers", "x:1"])[0].monitor.metrics_listen.rpartition(":")[2]
    assert sorted(targets) == sorted(f"{name}:{port}" for name in services)


def test_alerts_notice_a_dead_node_and_a_job_without_targets() -> None:
    [job] = yaml_of("prometheus.yml")["scrape_configs"]
    [group] = yaml_of("alerts.yml")["groups"]
    up = f'up{{job="{job["job_name"]}"}}'
    assert {f"{up} == 0", f"absent({up})"} <= {rule["expr"] for rule in group["rules"]}


def manifests(role: str) -> dict[str, Any]:
    return {each["kind"]: each for each in pytest.importorskip("yaml").safe_load_all(read(f"kubernetes-{role}.yaml"))}


def container(role: str) -> Any:
    return manifests(role)["Job"]["spec"]["template"]["spec"]["containers"][0]


@pytest.mark.slow
def test_a_client_in_kubernetes_only_dials_the_hubs_service() -> None:
    course = {"/etc/p2pfl/course.toml": "../digits.toml"}
    hub = host_command([_found_here(argument, course) for argument in container("hub")["args"]])[0]
    *options, script = container("client")["args"]
    assert script.endswith("train.py")
    client = host_command([_found_here(argument, course) for argument in options])[0]
    service, objects = manifests("hub")["Service"], manifests("client")
    port = service["spec"]["ports"][0]["port"]
    assert hub.listen == (f"0.0.0.0:{port}",)
    assert (client.peers, client.listen) == ((f"{service['metadata']['name']}:{port}",), ())
    assert "Service" not in objects
    pods = {"matchLabels": objects["Job"]["spec"]["template"]["metadata"]["labels"]}
    assert objects["NetworkPolicy"]["spec"] == {"podSelector": pods, "policyTypes": ["Ingress"], "ingress": []}


@pytest.mark.slow
@pytest.mark.parametrize("role", ["hub", "client"])
def test_only_the_end_of_the_course_completes_a_job(role: str) -> None:
    evicted = "trap 'exit 0' TERM; kill $PPID; while sleep 0.1; do :; done"
    for script, code in (("exit 0", 0), ("exit 2", 2), (evicted, 75)):
        command = [*container(role)["command"][:-2], "sh", "-c", script]
        assert subprocess.run(command, check=False, timeout=60).returncode == code


def test_no_registry_is_named() -> None:
    """The first part of an image's name is a host if it has a dot or a colon in it."""
    stages = {rest.partition(" AS ")[2] for name, rest in instructions() if name == "FROM"}
    images = {rest.split()[0] for name, rest in instructions() if name == "FROM"} - stages
    images |= set(re.findall(r"^\s*image:\s*(\S+)", read("compose.yaml"), re.MULTILINE))
    assert images == {"python:3.15-slim", "p2pfl"}
    for path in DEPLOY.iterdir():
        assert not re.search(r"\b(ghcr|quay|gcr|docker)\.io\b|index-url", path.read_text(encoding="utf-8")), path


# -- what is written about them ----------------------------------------------------------------------------------------


async def test_metrics_that_are_named_are_there() -> None:
    async with make(MemoryNetwork(), "a", seat=0) as node:
        said = NodeMetrics(node, LoopLag(), CourseProgress(), StatusBoard(node)).exposition().decode()
    named = set(re.findall(r"\b(?:p2pfl|process)_\w+", read("README.md") + read("alerts.yml")))
    assert len(named) > 10
    there = set(re.findall(r"^# TYPE (\S+)", said, re.MULTILINE))
    assert {name.removesuffix("_count") for name in named} <= there


def test_exit_codes_are_those_of_the_command() -> None:
    assert [int(code) for code in re.findall(r"^\| (\d+) \|", read("README.md"), re.MULTILINE)] == list(Exit)


def test_every_file_is_introduced() -> None:
    linked = set(re.findall(r"\]\(([\w.-]+)\)", read("README.md")))
    assert linked == {path.name for path in DEPLOY.iterdir()} - {"README.md"}
