"""A host stops before it trains with code that would give a wrong result or reveal its data."""

from functools import partial

import pytest
import torch

from p2pfl import from_mapping
from p2pfl.course.hosting.joining.driver import OwnCode
from p2pfl.errors import PolicyError
from p2pfl.journal.journal import Commit
from p2pfl.link.memory.network import MemoryNetwork
from tests.course.hosting.test_enrolment import Site, end
from tests.course.traps import Trap
from tests.manual.test_own_requests import written
from tests.rounds.test_own_halves import TRAIN, own

pytestmark = pytest.mark.slow
OWN_CODE = OwnCode(fit=print, score=None, check=lambda course: None, entered=lambda *given: None)  # never trains


def hosts(folder, course, **tables):
    usual = {"topology": {"n": 5}, "model": {"name": "logistic"}, "data": {"subsample": 0.2}}
    return Site(folder, from_mapping({"course": course, **usual, **tables}))


async def stop_of(enrolling):
    with pytest.raises(PolicyError) as raised:
        await enrolling
    [word] = raised.value.rules
    return word


@pytest.mark.parametrize(
    ("course", "tables", "words"),
    [
        ({"privacy": "plain"}, {}, ()),
        ({"privacy": "secagg"}, {}, ("unmasked",)),
        ({"privacy": "secagg"}, {"privacy": {"mode": "ddp", "epsilon": 5.0}}, ("unmasked", "no_epsilon")),
        ({"privacy": "plain"}, {"privacy": {"mode": "cdp", "epsilon": 5.0}}, ("no_epsilon",)),
    ],
)
async def test_own_replies_stop_a_site_that_expects_masks_or_noise(tmp_path, course, tables, words):
    name = written(tmp_path)
    site = hosts(tmp_path, {"name": name, **course}, **tables)
    async with site.node("hub") as hub, site.node("a") as a:
        first = await site.enrol(hub)
        join = partial(site.enrol, a, code=(name,), unmasked=course["privacy"] == "plain")
        for count, word in enumerate(words):
            assert await stop_of(join(accept=words[:count])) == word
        joined = await join(accept=words)
        if "no_epsilon" in words:
            assert joined.setup.report().voided_by
        if tables.get("privacy", {}).get("mode") == "cdp":
            assert first.setup.report().voided_by
        end(first, joined)


@pytest.mark.parametrize(
    ("base", "hook"),
    [
        ("Training", TRAIN.format("self.last = x")),
        ("Averaging", "def serve(self, x): self.last = x; return x"),
        ("Adapt", "def give(self, x, trained): self.last = x; return trained"),
    ],
)
async def test_unsaved_attributes_stop_a_host(tmp_path, base, hook):
    site = hosts(tmp_path, {"name": own(tmp_path, base, hook)})
    async with site.node("hub") as hub:
        assert await stop_of(site.enrol(hub)) == "unsaved_state"
        end(await site.enrol(hub, accept=("unsaved_state",)))
    site = hosts(tmp_path, {"name": own(tmp_path, base, "remembered = ()", hook)})
    async with site.node("hub") as hub:
        end(await site.enrol(hub, fresh=True))


@pytest.mark.parametrize("is_bare", [False, True])
async def test_other_code_stops_a_host_until_it_is_mended(tmp_path, is_bare):
    trap = Trap(tmp_path / "mine.py")
    site, code = hosts(tmp_path, {"name": trap.algorithm}), (trap.algorithm,)
    if is_bare:
        site.code = OWN_CODE
    async with site.node("hub") as hub, site.node("a") as a, site.node("b") as b:
        first, text = await site.enrol(hub), trap.file.read_bytes()
        trap.arm()  # changes the file
        assert await stop_of(site.enrol(a, code=code)) == "other_code"
        accepting = await site.enrol(b, code=code, accept=("other_code",))
        trap.file.write_bytes(text.replace(b"\n", b"\r\n"))
        before = await site.enrol(a, code=code)
        await before.kept.journal.commit(Commit(1, {"params": torch.ones(2)}))
        end(first, accepting, before)

    trap.arm()
    site.network = MemoryNetwork()
    async with site.node("hub") as hub, site.node("a") as a:
        first, mended = await site.enrol(hub), trap.file.read_bytes()
        trap.file.write_bytes(text)
        assert await stop_of(site.enrol(a, code=code)) == "other_code"
        trap.file.write_bytes(mended)
        after = await site.enrol(a, code=code)
        assert after.kept.mark == before.kept.mark and after.kept.journal.last().rounds == 1
        end(first, after)
    assert not any(line.startswith("WARNING") for line in site.lines)
