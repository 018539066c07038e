"""Distinctive texts and numbers in a site's cells, file names and errors appear in no message.

Real nodes play a course of each engine under each protection. The tests search every packet that a link gets.
"""

import asyncio
import base64
import math
import random
import re
import struct
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache

import numpy as np
import orjson
import pytest

from p2pfl.course.client.array_client import ArrayClient
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.shape import CourseShape
from p2pfl.errors import UserError
from p2pfl.link.encrypted.sealed import SealedLink
from p2pfl.tables.vertical.parties import PassiveParty

pytestmark = pytest.mark.slow
# -- what is planted ---------------------------------------------------------------------------------------------------

RARE_WARD, RARE_CLASS = "Xanthic-ward", "Zygomycosis"
NAME, ROW_ID, FOLDER, FILE, ERROR = "Quillfeather", "Vexillum", "Oubliette", "Jabberwock", "Wolpertinger"
TEXTS = (RARE_WARD, RARE_CLASS, NAME, ROW_ID, FOLDER, FILE, ERROR)
OUTLIER, ACCOUNT, QUOTED = 173.8264, 60417.359, 92653.589  # in a used column, in a dropped one, and in an error
NUMBERS = (OUTLIER, ACCOUNT, QUOTED)
WARDS, CLASSES = ("Common-east", "Common-west"), ("Common-ill", "Common-well")  # enough rows share these
ROWS = 40


def patients(seat, rows, *, rare):
    """The columns of a site's table. `rare`: whether one row has a ward and a class that no other row has."""
    draw = random.Random(seat)
    table = {
        "id": [f"{ROW_ID}-{row}" for row in range(rows)],
        "name": [f"{NAME}-{seat}-{row}" for row in range(rows)],
        "account": [ACCOUNT] * rows,
        "age": [OUTLIER, *(draw.randint(20, 90) for _ in range(rows - 1))],
        "ward": [WARDS[row // 2 % 2] for row in range(rows)],
        "diagnosis": [CLASSES[row % 2] for row in range(rows)],
    }
    if rare:
        table["ward"][0], table["diagnosis"][0] = RARE_WARD, RARE_CLASS
    return table


failures, trained = [], set()


def fail():
    failures.append(ERROR)
    raise ValueError(f"could not convert string to float: '{ERROR}-{QUOTED}'")


def fit(weights, x, y):
    """One step of logistic regression. It fails once, at the first site that trains for the second time."""
    if x.tobytes() in trained and not failures:
        fail()
    trained.add(x.tobytes())
    weight, bias = weights.values()
    scores = x @ weight.T + bias
    chances = np.exp(scores - scores.max(1, keepdims=True))
    error = chances / chances.sum(1, keepdims=True) - np.eye(len(bias))[y]
    weight -= 1e-3 * error.T @ x / len(x)
    return weights, len(x), float(np.square(error).mean())


def failing_metric(outputs, targets):
    raise ValueError(f"{ERROR}-{QUOTED}")


# -- the search --------------------------------------------------------------------------------------------------------


def leaves(value):
    """All texts and numbers in a JSON value, as texts."""
    if isinstance(value, dict | list):
        for part in (*value, *value.values()) if isinstance(value, dict) else value:
            yield from leaves(part)
    else:
        yield str(value)


def readings(text):
    """The bytes of a text, also as it reads when it is base64 or hex."""
    yield text.encode()
    for decode in (base64.b64decode, base64.urlsafe_b64decode, bytes.fromhex):
        with suppress(ValueError):
            yield decode(text)


@cache  # most texts are in many packets
def found_in_text(text, texts, numbers):
    return {each for content in readings(text) for each in found_in_bytes(content, texts, numbers)}


def found_in_bytes(content, texts, numbers):
    lowered = content.lower()
    found = {text for text in texts if text.lower().encode() in lowered}
    written = [float(each) for each in re.findall(rb"\d+\.\d+(?:e[-+]?\d+)?", content)]
    for number in numbers:
        binary = (struct.pack("<f", number), struct.pack("<d", number), struct.pack("<d", np.float32(number)))
        if any(each in content for each in binary) or any(math.isclose(number, n, rel_tol=1e-6) for n in written):
            found.add(number)
    return found


def found_in(head, buffers, texts=TEXTS, numbers=NUMBERS):
    """The texts and numbers that a packet contains. Letter case does not matter."""
    in_head = (found_in_text(text, texts, numbers) for text in leaves(orjson.loads(head)))
    return set().union(*in_head, *(found_in_bytes(buffer, texts, numbers) for buffer in buffers))


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("fields", "buffer", "planted"),
    [
        ({"reason": f"no {NAME.upper()}-3 here"}, b"", NAME),
        ({"metrics": {f"ward={NAME}": 1}}, b"", NAME),
        ({"text": orjson.dumps({"labels": [NAME]}).decode()}, b"", NAME),
        ({"sealed": [base64.b64encode(b"\xff" + NAME.encode()).decode()]}, b"", NAME),
        ({"key": NAME.encode().hex()}, b"", NAME),
        ({}, b"\x00" + NAME.encode(), NAME),
        ({"loss": float(np.float32(OUTLIER))}, b"", OUTLIER),
        ({"reason": f"age {OUTLIER:e} is too high"}, b"", OUTLIER),
        ({"keys": base64.b64encode(struct.pack("<d", OUTLIER)).decode()}, b"", OUTLIER),
        ({}, np.array([1, OUTLIER], np.float32).tobytes(), OUTLIER),
        ({}, np.array([1, OUTLIER], np.float64).tobytes(), OUTLIER),
        ({}, np.array([1, OUTLIER], np.float32).astype(np.float64).tobytes(), OUTLIER),
    ],
)
def test_the_search_finds_each_encoding(fields, buffer, planted):
    assert found_in(orjson.dumps(["tell", 1, "Tag", fields]), [buffer]) == {planted}


# -- the nodes ---------------------------------------------------------------------------------------------------------


@dataclass
class Sent:
    """A packet as a link got it. `body`: its message, if it has one; `record`: the sender's sent.jsonl at that time."""

    seat: int
    receiver: str
    head: bytes
    buffers: list[bytes]
    body: object
    record: bytes

    @property
    def kind(self):
        return orjson.loads(self.head)[0]

    @property
    def tag(self):
        return orjson.loads(self.head)[2].removeprefix("p2pfl/") or self.kind


@dataclass
class Federation:
    """Nodes on sockets in this process. Each has its own folder, key, ledgers and table."""

    folder: object
    sent: list[Sent] = field(default_factory=list)
    seats: dict[str, int] = field(default_factory=dict)

    def capture(self, link, packet):
        seat = self.seats[link.local]
        record = b"".join(file.read_bytes() for file in (self.folder / str(seat)).glob("runs/**/sent.jsonl"))
        buffers, body = [bytes(each) for each in packet.buffers], packet.said and packet.said[2]
        self.sent.append(Sent(seat, link.remote, packet.head, buffers, body, record))

    def write(self, seat, table):
        file = self.folder / str(seat) / f"{FILE}-{seat}.csv"
        file.parent.mkdir(parents=True)
        file.write_text("".join(",".join(map(str, row)) + "\n" for row in (table, *zip(*table.values(), strict=True))))

    def command(self, seat, *options):
        home = self.folder / str(seat)
        own = {"identity": home / "key", "runs": home / "runs", "privacy-ledgers": home / "ledgers", "seat": seat}
        own |= {"name": f"site-{seat}", "listen": ":0", "data.source": home / f"{FILE}-{seat}.csv", "compute": "inline"}
        named = [word for name, value in own.items() for word in (f"--{name}", str(value))]
        return host_command([*named, "--json", "--unmasked", "--code", FIT, METRIC, *options])

    async def play(self, tables, *hub_options, own_code=None):
        """Run the hub and all sites to their end. `own_code`: the functions of a client in the last seat."""
        course = self.folder.parent / "course.json"
        course.write_bytes(orjson.dumps(tables))
        consent = ["--may-be-left-out"] if CourseShape(tables).absence_cause else []
        hub = TrainerNode(*self.command(0, "--course", str(course), *hub_options, *consent))
        self.seats[hub.node.id] = 0
        async with asyncio.timeout(180), asyncio.TaskGroup() as group:
            group.create_task(hub.run())
            while not hub.node.addresses:
                await hub.node.change()
            for seat in range(1, tables["topology"]["n"]):
                options, config, data = self.command(seat, "--peers", hub.node.addresses[0], *consent)
                is_own = own_code and seat == tables["topology"]["n"] - 1
                site = ArrayClient(options, *own_code) if is_own else TrainerNode(options, config, data)
                self.seats[site.node.id] = seat
                group.create_task(site.run())

    def found(self, texts=TEXTS, numbers=NUMBERS):
        """Each of these values that has left a node, with the tag of its message."""
        return {(value, each.tag) for each in self.sent for value in found_in(each.head, each.buffers, texts, numbers)}

    def tags(self):
        return {each.tag for each in self.sent}

    def unrecorded(self):
        """The messages that a link got before their sender's record had a line for them, as (seat, tag)."""
        from p2pfl.wire.reveals import Reveals

        due, late, digests = Counter(), set(), set()
        for each in self.sent:
            if each.kind == "fail":  # one with a cause only says that the request is unknown
                fields = orjson.loads(each.head)[3]
                is_failure = not fields["cause"] and fields["reason"] != "cancelled"
                kind = Reveals.FAILURE if is_failure else Reveals.NOTHING
            else:
                kind = each.body.reveals if each.body else Reveals.NOTHING
            is_empty = kind in (Reveals.MIXED_MODEL, Reveals.UPDATE) and not each.buffers
            if is_empty or kind in (Reveals.NOTHING, Reveals.NODE):
                continue
            if kind is Reveals.DIGESTS:  # heartbeats repeat them
                if (each.seat, each.receiver, each.body.json) in digests:
                    continue
                digests.add((each.seat, each.receiver, each.body.json))
            due[each.seat, kind] += 1
            lines = [orjson.loads(line) for line in each.record.splitlines()]
            if sum(len(line["to"]) for line in lines if line["what"] == kind.value) < due[each.seat, kind]:
                late.add((each.seat, each.tag))
        assert due
        return late


@pytest.fixture
def federation(tmp_path, monkeypatch):
    found, send = Federation(tmp_path / FOLDER), SealedLink.send

    def captured(link, packet):
        found.capture(link, packet)
        send(link, packet)

    monkeypatch.setattr(SealedLink, "send", captured)
    failures.clear()
    trained.clear()
    return found


# -- the courses -------------------------------------------------------------------------------------------------------

FIT, METRIC = f"{__name__}:fit", f"{__name__}:failing_metric"
FULL = {"family": "full", "n": 4}
QUICK = {"patience_seconds": 2.0, "wait_seconds": 0.3}
ENGINES = {  # [course], [topology], and the message that carries an update without a masked sum
    "server": ({"name": "fedavg"}, {"n": 5}, "Update"),
    "asynchronous server": ({"name": "fedbuff", "goal": 3, "rounds": 3}, {"n": 4}, "Update"),
    "hierarchy": ({"name": "hierarchical"}, {"n": 7, "parameters": {"edges": 2}}, "Update"),
    "election": ({"name": "fedavg", "coordinator": "elect"}, {"n": 4}, "Update"),
    "gossip": ({"name": "dpsgd"}, FULL, "Model"),
    "own pace": ({"name": "adpsgd"}, FULL, "Swap"),
    "sampled gossip": ({"name": "plexus", "sample": 4, **QUICK}, FULL, "Combine"),
    "streaming": ({"name": "gossip-diloco", "fragments": 2}, FULL, "ChangeSent"),
}
WITH_SERVER = ("server", "asynchronous server", "hierarchy", "election")
SUMS = ("secagg", "secagg+consistency", "additive", "threshold", "secagg-hood")
PROTECTIONS = {  # course.privacy and privacy.mode, for the engines that have more than plain
    "server": [
        *((sums, "plain") for sums in ("plain", *SUMS[:4])),
        *(("plain", noise) for noise in ("cdp", "ldp")),
        *((sums, "ddp") for sums in SUMS[:2]),
    ],
    "gossip": [*(("plain", noise) for noise in ("plain", "ldp", "decor")), (SUMS[4], "plain"), (SUMS[4], "ldp")],
}


def course(engine, sums="plain", noise="plain", *, hub_has_data=True):
    settings, topology, _ = ENGINES[engine]
    tables = {
        "course": {"rounds": 2, **settings},
        "topology": topology,
        "data": {"label": "diagnosis", "drop": ["id", "name", "account"]},
        "partition": {"scheme": "own", "holdout": 0.4},  # a metric needs min_rows rows
        "model": {"name": "logistic"},
        "train": {"function": FIT},
        "metrics": {"own": [METRIC]},
    }
    if engine in WITH_SERVER:
        hidden = (sums, noise) != ("plain", "plain")
        choices = ("server", "none") if hidden else ("both", "clients")
        tables["course"]["evaluate"] = choices[not hub_has_data]
    if sums != "plain":
        tables["course"]["privacy"] = sums
    if noise != "plain":
        tables["privacy"] = {"mode": noise, "epsilon": 8.0}
        tables["course"] |= {"weights": "equal"} if engine in WITH_SERVER else {}
    return tables


def write_tables(federation, tables, *, rare):
    for seat in range(tables["topology"]["n"]):
        federation.write(seat, patients(seat, ROWS, rare=rare))


def cases():
    usual_without_data = {("server", "plain", "plain"), ("server", "plain", "ldp")}
    for engine in ENGINES:
        for sums, noise in PROTECTIONS.get(engine, [("plain", "plain")]):
            for hub_has_data in (True, False) if engine in WITH_SERVER else (True,):
                case = (engine, sums, noise, hub_has_data)
                name = f"{engine}, {sums}, {noise}" + ", hub without data" * (not hub_has_data)
                is_usual = hub_has_data or (engine, sums, noise) in usual_without_data
                yield pytest.param(*case, id=name, marks=() if is_usual else pytest.mark.full)


@pytest.mark.sockets(patient=True)
@pytest.mark.parametrize(("engine", "sums", "noise", "hub_has_data"), list(cases()))
async def test_no_planted_value_leaves_in_a_course(federation, engine, sums, noise, hub_has_data):
    tables = course(engine, sums, noise, hub_has_data=hub_has_data)
    must_list = noise != "plain" and not (hub_has_data and engine in WITH_SERVER)  # a site that trains describes
    if must_list:
        tables["data"] |= {"labels": CLASSES, "categories": {"ward": WARDS}}
    write_tables(federation, tables, rare=not must_list)
    await federation.play(tables, *([] if hub_has_data else ["--without-data"]))

    assert federation.found() == set()
    assert failures
    assert (ENGINES[engine][2] if sums == "plain" else "Masked") in federation.tags()
    assert {(WARDS[0], "CourseText"), (CLASSES[0], "CourseText")} <= federation.found((*WARDS, *CLASSES))
    assert federation.unrecorded() == set()


@pytest.mark.sockets(patient=True)
@pytest.mark.parametrize("name", ["vertical-logistic", "vertical-boost"])
async def test_no_planted_value_leaves_in_a_vertical_course(federation, monkeypatch, name):
    drawn = PassiveParty.drawn

    def failing(host, rows):
        return fail() if host.round and not failures else drawn(host, rows)

    monkeypatch.setattr(PassiveParty, "drawn", failing)
    for seat in range(3):
        table = patients(seat, 120, rare=False)
        table["ward"] = [(RARE_WARD, WARDS[0])[row // 3 % 2] for row in range(120)]  # no value leaves, however common
        table["diagnosis"] = [(RARE_CLASS, CLASSES[0])[row % 2] for row in range(120)]
        federation.write(seat, {column: table[column] for column in table if column != "diagnosis" or not seat})
    await federation.play(
        {
            "course": {"name": name, "rounds": 2, "key_bits": 256, "insecure_keys": True},
            "topology": {"n": 3},
            "data": {"label": "diagnosis", "group": "id", "drop": ["name", "account"]},
            "partition": {"scheme": "columns"},
        }
    )

    assert federation.found() == set()
    assert failures
    assert {"Compared", "fail"} <= federation.tags()
    assert federation.unrecorded() == set()


@pytest.mark.sockets(patient=True)
@pytest.mark.parametrize("hub_has_data", [True, False])
async def test_a_client_with_its_own_code_sends_what_it_returns_but_not_its_errors(federation, hub_has_data):
    weight, loss = 0.7310586, 41.83275

    def own_fit(params, round):
        params[0] = weight
        return fail() if round else (params, ROWS, loss)

    tables = course("server", hub_has_data=hub_has_data) | {"topology": {"n": 3}}
    write_tables(federation, tables, rare=True)
    await federation.play(tables, *([] if hub_has_data else ["--without-data"]), own_code=(own_fit, lambda _: fail()))

    assert federation.found() == set()
    assert sum(each.kind == "fail" and b"ComputeError" in each.head for each in federation.sent) >= 3
    assert {(weight, "Update"), (loss, "Update")} <= federation.found((), (weight, loss))
    assert federation.unrecorded() == set()


async def ask_for_names(federation, noise):
    """Play a course that makes a feature of each patient's name. Returns the errors by which the site refuses it."""
    tables = course("server", noise=noise, hub_has_data=False) | {"topology": {"n": 2}, "train": {}}
    tables["data"] |= {"drop": ["id", "account"], "categories": {"name": []}}
    write_tables(federation, tables, rare=True)
    refusals = ()
    try:
        await federation.play(tables, "--without-data")
    except* UserError as errors:
        refusals = errors.exceptions
    return refusals


@pytest.mark.sockets(patient=True)
async def test_names_that_a_course_makes_features_of_stay_behind_placeholders(federation):
    assert not await ask_for_names(federation, "plain")
    assert federation.found() == set()
    assert (WARDS[0], "DescribeData") in federation.found(WARDS)
    assert federation.unrecorded() == set()


@pytest.mark.sockets(patient=True)
async def test_a_site_with_noise_sends_no_unlisted_value_however_common(federation):
    refusals = await ask_for_names(federation, "ldp")
    assert federation.found((*TEXTS, *WARDS, *CLASSES)) == set()
    assert [refusal.rules for refusal in refusals] == [("values",)]
    assert "Decline" in federation.tags()


@pytest.mark.sockets(patient=True)
async def test_a_refusal_is_recorded_before_it_leaves(federation):
    await ask_for_names(federation, "ldp")
    assert federation.unrecorded() == set()
