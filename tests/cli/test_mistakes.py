"""Mistakes of users get the same sentence from a simulation and from a host, and both end with exit code 2."""

import re
from pathlib import Path
from typing import NamedTuple

import pytest

from p2pfl.cli.main import main
from p2pfl.terminal.exit_codes import Exit
from tests.end_to_end.process import Forked, Running, free_port, launch, node, places
from tests.sweeps import full

pytestmark = pytest.mark.slow
ROWS = [f"{age},{age % 7},{'ill' if age % 2 else 'well'}" for age in range(20, 60)]


def table(*lines: str, header: str = "age,iron,label") -> str:
    """A data file with forty good rows, and then these lines."""
    return "\n".join((header, *ROWS, *lines))


class Mistake(NamedTuple):
    """A course with one mistake. `words`: a part of the sentence that has to name it."""

    words: str
    more: str = ""  # after the table [data], or in it
    data: str | bytes | None = table()  # None: the file is missing
    algorithm: str = "fedavg"
    course: str = ""
    topology: str = "n = 3"
    code: str = ""  # of the user's own, in user_function.py

    def write(self, folder: Path) -> Path:
        """Writes all files of the course; gives the course file."""
        data, course = folder / "data.csv", folder / "course.toml"
        if self.data is not None:
            data.write_bytes(self.data if isinstance(self.data, bytes) else self.data.encode())
        (folder / "user_function.py").write_text(self.code)
        lines = f'[course]\nname = "{self.algorithm}"\nrounds = 2\n{self.course}\n[topology]\n{self.topology}'
        if "[partition]" not in self.more:  # so that a host divides the file, as a simulation does
            lines += '\n[partition]\nscheme = "iid"'
        course.write_text(f'{lines}\n[data]\nsource = "{data}"\n{self.more}\n')
        return course


NET = """
from torch import nn
class Net(nn.Module):
    def __init__(self, input_shape, outputs):
        super().__init__()
        self.layer = nn.Linear(2, outputs)
    def forward(self, x):
        return self.layer(x)
"""
MODEL, LOSS = "[model]\nname = './user_function.py:Net'", "[model]\nname = 'logistic'\nloss = './user_function.py:loss'"
METRIC = "[metrics]\nown = ['./user_function.py:score']"
ENTROPY = "from torch.nn.functional import cross_entropy\ndef loss(outputs, targets): return "
NAMES = ["name,age,label", *(f"Ann{row.replace(',', 'x')},{row[:2]},{row[5:]}" for row in ROWS)]

MISTAKES = {
    "a setting that does not exist": Mistake("did you mean lr?", "[train]\nlrr = 0.1"),
    "a table that does not exist": Mistake("models is not known; did you mean model?", "[models]\nname = 'mlp'"),
    "a text for a number": Mistake("train.lr: expected `float`, got `str`", "[train]\nlr = '0.1'"),
    "a value out of range": Mistake("data.test_share is 1.5", "test_share = 1.5"),
    "a negative learning rate": Mistake("train.lr is -0.1", "[train]\nlr = -0.1"),
    "an algorithm that does not exist": Mistake("did you mean fedavg?", algorithm="fedavgg"),
    "a model that does not exist": Mistake("did you mean 'logistic'", "[model]\nname = 'logistik'"),
    "an optimizer that does not exist": Mistake("did you mean 'Adam'", "[train]\noptimizer = 'adamm'"),
    "a loss that does not exist": Mistake("did you mean 'cross_entropy'", "[model]\nloss = 'crossentropy'"),
    "a metric that does not exist": Mistake("f2", "[metrics]\nown = ['f2']"),
    "a data file that is missing": Mistake("there is no file or folder", data=None),
    "a data file that is empty": Mistake("data.csv is empty", data=""),
    "a data file without rows": Mistake("has no rows", data="age,iron,label\n"),
    "a data file that is no text": Mistake("cannot be read as a table", data=bytes(range(256)) * 20),
    "a label that is no column": Mistake("'diagnosis'", "label = 'diagnosis'"),
    "a label that is left out": Mistake("data.drop has 'label'", "drop = ['label']"),
    "a column that does not exist": Mistake("data.drop is 'hight'", "drop = ['hight']"),
    "a column that is there twice": Mistake("two columns 'age'", data=table(header="age,age,label")),
    "a cell that is no number": Mistake("line 42", data=table("5O,1,ill")),
    "a missing cell": Mistake("line 42", data=table("50,,ill")),
    "a row that is too short": Mistake("line 42", data=table("50,ill")),
    "a column of names": Mistake("data.drop", data="\n".join(NAMES)),
    "a class that data.labels lacks": Mistake("'well'", "labels = ['ill', 'healthy']"),
    "more nodes than examples": Mistake("only 32 training examples", topology="n = 500"),
    "a server without clients": Mistake("topology.n is 1", topology="n = 1"),
    "a graph that does not suit": Mistake("linked to every other seat", topology="n = 4\nfamily = 'ring'"),
    "a topology file that is missing": Mistake("topology 'links.toml' is unknown", topology="file = 'links.toml'"),
    "a topology file that is none": Mistake(
        "user_function.py: it is not valid TOML", topology="file = 'user_function.py'", code="links"
    ),
    "a seat that does not exist": Mistake("attack.seats has seat 9", "[attack]\nname = 'sign-flip'\nseats = [9]"),
    "privacy without its noise": Mistake("privacy.noise_multiplier", "[privacy]\nmode = 'cdp'"),
    "a privacy mode that does not exist": Mistake("privacy.mode is 'dp'", "[privacy]\nmode = 'dp'"),
    "a share over one": Mistake("course.quorum is 1.4", course="quorum = 1.4"),
    "a model file without the class": Mistake("no class or function 'Net'", MODEL),
    "a model that is no module": Mistake("must give a torch.nn.Module", MODEL, code="def Net(): return 3"),
    "a model that cannot be made": Mistake("no licence", MODEL, code="def Net(): raise OSError('no licence')"),
    "a model without parameters": Mistake("no trainable parameter", MODEL, code=f"{NET}\nNet = nn.Identity"),
    "a model of another width": Mistake("examples of shape (2,)", MODEL, code=NET.replace("Linear(2", "Linear(5")),
    "a model with two outputs": Mistake("tuple", MODEL, code=NET.replace("self.layer(x)", "self.layer(x), x")),
    "a loss per example": Mistake(
        "of shape (2,)", LOSS, code=f"{ENTROPY}cross_entropy(outputs, targets, reduction='none')"
    ),
    "a loss that is no tensor": Mistake("returns a float", LOSS, code="def loss(outputs, targets): return 0.5"),
    "a loss without a gradient": Mistake("detach()", LOSS, code=f"{ENTROPY}cross_entropy(outputs, targets).detach()"),
    "a loss for two classes": Mistake("the data have 3", "[model]\nloss = 'bce'", data=table("50,1,dead", "51,1,dead")),
    "a metric that takes too little": Mistake("(outputs, targets)", METRIC, code="def score(outputs): return 1"),
    "a training function that is missing": Mistake("'fit'", "[train]\nfunction = './user_function.py:fit'"),
}


@pytest.mark.sockets
@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_gets_one_sentence_wherever_the_course_is_played(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Both commands run here, in this process; `test_processes_say_the_same` starts some of them."""
    monkeypatch.chdir(tmp_path)
    course = str(MISTAKES[name].write(tmp_path).relative_to(tmp_path))

    def told(*arguments: str) -> str:
        assert main(arguments) == Exit.MISTAKE
        return capsys.readouterr().err

    simulated = told("simulate", course)
    on_a_host = told("node", "--course", course, "--listen", "127.0.0.1:0", *places(tmp_path / "host"))
    assert MISTAKES[name].words in simulated
    assert simulated == on_a_host
    assert simulated.count("\n") == 1, "it is one line"


@pytest.mark.smoke
@pytest.mark.sockets
def test_all_mistakes_are_told_together_before_data_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    more = "[train]\nlr = -0.1\n[compress.up]\nvalues = 'qsgd'\nmemory = 'ef21'"
    course = Mistake("", more, data=None, course="quorum = 1.4\ndiagnose = true").write(tmp_path).name
    told = []
    for command in (["simulate", course], ["node", "--course", course, "--listen", "127.0.0.1:0"]):
        assert main([*command, *places(tmp_path / "host")] if command[0] == "node" else command) == Exit.MISTAKE
        told.append(capsys.readouterr().err)
    simulated, on_a_host = told
    assert simulated == on_a_host
    fields = ("course.quorum is 1.4", "train.lr is -0.1", "course.diagnose is true, and compress.up")
    assert all(field in line for field, line in zip(fields, simulated.splitlines(), strict=True))


async def refusal(command: str, *options: str) -> str:
    """The sentence with which a process refuses its arguments."""
    if command == "node":
        running = await launch(*options)
    else:
        running = Running(await Forked.born(command, *options, "--json"))
    try:
        assert await running.end() == Exit.MISTAKE, running.stderr
    finally:
        await running.stop()
    assert "Traceback" not in running.stderr
    return running.stderr.strip().splitlines()[-1]


@pytest.mark.sockets
@pytest.mark.parametrize("name", ["a value out of range", "a cell that is no number", "a loss for two classes"])
async def test_processes_say_the_same(name: str, tmp_path: Path) -> None:
    course = str(MISTAKES[name].write(tmp_path))
    simulated = await refusal("simulate", course, "--runs", str(tmp_path / "runs"))
    on_a_host = await refusal("node", "--course", course, "--listen", "127.0.0.1:0", *places(tmp_path / "host"))
    assert MISTAKES[name].words in simulated
    assert simulated == on_a_host


UNLIKE = {
    "texts for numbers": (re.sub(r"(?m)^\d+,", "old,", table()), "'old'"),
    "a column less": ("\n".join(row.replace(",", ";", 1).partition(";")[2] for row in table().split("\n")), "'age'"),
    "another name of a column": (table(header="age,ferritin,label"), "'ferritin'"),
}
"""What one of several hosts has, while the others have `table()`."""


@pytest.mark.sockets
@pytest.mark.parametrize("count", [2, full(len(UNLIKE))])
async def test_data_that_differ_between_hosts_are_refused_as_in_a_simulation(count: int, tmp_path: Path) -> None:
    """One server refuses, one after the other, clients whose data are unlike its own."""
    course = tmp_path / "course.toml"
    for seat in (0, 1):
        (tmp_path / f"{seat}.csv").write_text(table())
    text = '[course]\nname = "fedavg"\n[topology]\nn = 3\n[partition]\nscheme = "own"\n[data]\nsource = "{}"'
    course.write_text(text.format(tmp_path / "{seat}.csv"))
    async with node(tmp_path / "hub", "--course", str(course), "--listen", "127.0.0.1:0") as hub:
        address = await hub.address()
        await hub.row("event", "2 more sites")  # it has read its data, and waits for clients
        for name, (data, words) in list(UNLIKE.items())[:count]:
            (tmp_path / "2.csv").write_text(data)
            simulated = await refusal("simulate", str(course), "--runs", str(tmp_path / "runs"))
            source = str(tmp_path / "2.csv")
            on_a_host = await refusal("node", "--peers", address, "--data.source", source, *places(tmp_path / "client"))
            assert words in simulated, name
            assert simulated.replace("seat 2", "this host").replace("seat 0", "the hub") == on_a_host


@pytest.mark.sockets
async def test_a_server_that_comes_back_with_other_settings_takes_its_clients_along(tmp_path: Path) -> None:
    course, data = Mistake("", topology="n = 2").write(tmp_path), tmp_path / "data.csv"
    where = f"127.0.0.1:{free_port()}"
    hub = ["--course", str(course), "--listen", where]
    joins = ["--peers", where, "--data.source", str(data)]
    async with node(tmp_path / "client", *joins) as client:
        async with node(tmp_path / "hub", *hub, "--course.rounds", "100000") as first:
            await first.row("round", round=2)
        async with node(tmp_path / "hub", *hub, "--course.rounds", "3") as second:
            assert await second.end() == Exit.DONE, second.stderr
            assert await client.end() == Exit.DONE, client.stderr
    warning = await second.row("warning")
    assert "has an unfinished run" in warning["text"]
    assert "course.rounds=100000" in warning["text"]
    assert "the server has begun another run" in client.stderr
    assert {(await each.row("report"))["model_hash"] for each in (client, second)} == {
        (await second.row("report"))["model_hash"]
    }
