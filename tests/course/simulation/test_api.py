"""`p2pfl.simulate` in programs, coroutines and notebooks."""

import asyncio
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest

import p2pfl
from p2pfl.errors import ConfigError
from p2pfl.sim.report import Round

pytestmark = pytest.mark.slow

BOOK = Path(__file__).parents[3] / "examples" / "notebook.ipynb"
FEW = {"course.rounds": 2, "data.subsample": 0.1}


@pytest.mark.sockets  # the loop of other tests is virtual, and threads need a real one
async def test_a_coroutine_awaits_the_result_of_a_program() -> None:
    awaited = await p2pfl.simulate("digits", settings=FEW)
    plain = await asyncio.to_thread(p2pfl.simulate, "digits", settings=FEW)
    assert awaited.rounds == plain.rounds and len(plain.rounds) == 2
    assert awaited.params.equal(plain.params)


@pytest.mark.sockets
async def test_cancelling_ends_the_simulation() -> None:
    ended: list[Round] = []
    begun = asyncio.Event()
    loop = asyncio.get_running_loop()

    def count(done: Round) -> None:
        ended.append(done)
        loop.call_soon_threadsafe(begun.set)

    async def play() -> None:
        await p2pfl.simulate("digits", settings={**FEW, "course.rounds": 10**6}, ended=count)

    running = asyncio.create_task(play())
    await begun.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    await loop.shutdown_default_executor()  # waits for the thread, which would have a million rounds to go
    assert len(ended) < 10**6


def test_all_ways_to_name_a_course(tmp_path: Path) -> None:
    config = p2pfl.load_config("digits")
    file = tmp_path / "course.toml"
    file.write_text('[course]\nname = "fedavg"\n')
    settings = {**FEW, "course.name": "dpsgd", "topology.n": 3, "topology.family": ""}
    for course in (config, p2pfl.prepare(config), "digits", file, str(file), {"course": {"name": "fedavg"}}):
        assert len(p2pfl.simulate(course, settings=settings).rounds) == 2
    with pytest.raises(ConfigError, match=r"course\.roundz is not known; did you mean rounds"):
        p2pfl.simulate("digits", settings={"course.roundz": 2})


def test_a_result_shows_itself() -> None:
    outcome = p2pfl.simulate("digits", settings=FEW)
    last = outcome.rounds[-1].metrics
    assert f"<td>{last['accuracy']:.4f}</td>" in outcome._repr_html_()
    axes = outcome.plot(label="one")
    outcome.plot("loss", axes=axes, label="two")
    first, second = axes.get_lines()
    assert list(first.get_ydata()) == [done.metrics["accuracy"] for done in outcome.rounds]
    assert list(second.get_xdata()) == [1, 2]
    with pytest.raises(ConfigError, match="no round has the metric 'f1'; there are accuracy, loss, train_loss"):
        outcome.plot("f1")


RUN = """
import sys
import nbformat
from nbclient import NotebookClient
book = nbformat.read(sys.argv[1], as_version=4)
NotebookClient(book, timeout=200).execute()
nbformat.write(book, sys.argv[2])
"""


@pytest.mark.sockets(patient=True)
def test_the_notebook_runs_as_it_is_stored(tmp_path: Path) -> None:
    run = subprocess.run([sys.executable, "-c", RUN, BOOK, tmp_path / "book.ipynb"], capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
    stored, found = (nbformat.read(path, as_version=4) for path in (BOOK, tmp_path / "book.ipynb"))
    for before, after in zip(stored.cells, found.cells, strict=True):
        outputs = [
            [(each.output_type, each.get("text")) for each in cell.get("outputs", ())] for cell in (before, after)
        ]
        assert outputs[0] == outputs[1], "run the notebook again, and save it"
