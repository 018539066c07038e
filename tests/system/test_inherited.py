"""No two workers share a position in a file, or a connection. The oracle is the same work in one process."""

import asyncio
import math
import os
import socket
import sqlite3
import sys
import tempfile
import threading
import time
import zipfile
from contextlib import closing, contextmanager

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.compute.inline import Inline
from p2pfl.compute.processes import Processes
from p2pfl.course.tuning import sweep_runs
from p2pfl.system.inherited import InheritedDescriptors

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has forked workers"),
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning"),
]
LABELS = np.arange(60) % 3
ROWS = (np.eye(3)[LABELS] + np.random.default_rng(0).normal(size=(60, 3))).astype(np.float32)
SIZE = ROWS[0].nbytes


@contextmanager
def plain_file(folder):
    ROWS.tofile(folder / "rows")
    with (folder / "rows").open("rb", buffering=0) as file:

        def read(index):
            file.seek(SIZE * index)
            time.sleep(0.0002)  # a slow disk, so that the workers overlap
            return file.read(SIZE)

        yield read


@contextmanager
def zip_file(folder):
    with zipfile.ZipFile(folder / "rows.zip", "w") as archive:
        for index, row in enumerate(ROWS):
            archive.writestr(str(index), row.tobytes() * 1000)  # more than a buffer holds
    with zipfile.ZipFile(folder / "rows.zip") as archive:
        yield lambda index: archive.read(str(index))[:SIZE]


@contextmanager
def npz_file(folder):
    np.savez(folder / "rows.npz", **{str(index): np.tile(row, 1000) for index, row in enumerate(ROWS)})
    with np.load(folder / "rows.npz") as arrays:  # noqa: TID251 - as a user's data set does
        yield lambda index: arrays[str(index)][:3].tobytes()


@contextmanager
def database(folder):
    with closing(sqlite3.connect(folder / "rows.db", check_same_thread=False, autocommit=True)) as connection:
        connection.execute("create table rows (id integer primary key, row)")
        connection.executemany("insert into rows values (?, ?)", enumerate(map(np.ndarray.tobytes, ROWS)))
        yield lambda index: connection.execute("select row from rows where id = ?", [index]).fetchone()[0]


@contextmanager
def connection(_):
    near, far = socket.socketpair()

    def serve():
        while asked := far.recv(1):
            far.sendall(ROWS[asked[0]].tobytes())

    def read(index):
        near.sendall(bytes([index]))
        time.sleep(0.0002)
        return near.recv(SIZE)

    server = threading.Thread(target=serve)
    server.start()
    with near, far:
        yield read
        near.shutdown(socket.SHUT_WR)
        server.join()


class Records(torch.utils.data.Dataset):
    def __init__(self, read):
        self.read = read

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return torch.tensor(np.frombuffer(self.read(int(index)), np.float32)), int(LABELS[index])


def losses(read, way, workers):
    usual = {"data": (Records(read), Records(read)), "model": "logistic", "rounds": 2}
    settings = {"topology.n": 4, "data.live": True, "train.epochs": 3}
    if way == "sweep":
        runs = p2pfl.sweep(algorithms=["fedavg"], seeds=range(3), settings=settings, workers=workers, **usual)
        return [outcome.rounds[-1].metrics["loss"] for outcome in runs.outcomes["fedavg"].values()]
    compute = Processes(workers) if workers > 1 else Inline()
    try:
        return [each.metrics["loss"] for each in p2pfl.simulate(settings=settings, compute=compute, **usual).rounds]
    finally:
        asyncio.run(compute.close())


@pytest.mark.parametrize("way", ["sweep", "processes"])
@pytest.mark.parametrize("source", [plain_file, zip_file, npz_file, database, connection])
def test_workers_give_the_numbers_of_one_process(source, way, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(sweep_runs, "_LONG_SECONDS", -math.inf)
    monkeypatch.setattr(sweep_runs, "peak_ram_bytes", lambda: 0)  # that of earlier tests would count
    for library in ("jax", "tensorflow"):
        monkeypatch.delitem(sys.modules, library, raising=False)
    caplog.set_level("INFO")
    with source(tmp_path) as read:
        assert losses(read, way, 2) == pytest.approx(losses(read, way, 1), abs=1e-6)
    has_given_up_forks = "in one process" in caplog.text or "in this process" in caplog.text
    assert has_given_up_forks == (source is connection)


def test_a_child_reads_on_from_its_own_position_and_shares_only_logs(tmp_path):
    with tempfile.TemporaryFile(buffering=0) as nameless, (tmp_path / "log").open("wb", buffering=0) as log:
        nameless.write(b"abcdef")
        nameless.seek(2)
        inherited = InheritedDescriptors()
        nameless.seek(5)
        if (child := os.fork()) == 0:
            try:
                inherited.separate()
                log.write(nameless.read(2))
                nameless.write(b"lost")
            except OSError:
                log.write(b" refused")
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        log.write(nameless.read())
    assert (tmp_path / "log").read_bytes() == b"cd refusedf"
