"""A program's message may have the name of a built-in one, and a node of 0.9.0 still understands it."""

from __future__ import annotations

import ast
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import p2pfl
from p2pfl import Message, MessageError, Request, Vocabulary
from p2pfl.journal.sent import kind_of
from p2pfl.node.dispatch import Dispatch, HandlerError
from p2pfl.sums.masked import messages as masked
from p2pfl.wire.codec import MismatchError, encode
from p2pfl.wire.namesakes import OWN_FIELD, PLAIN_TAGS
from p2pfl.wire.packet import Incoming

PEER = SimpleNamespace(id="north")


class Finished(Message):
    round: int


class Update(Message):
    round: int


class Train(Request[Update]):
    round: int


class Share(Message):
    pass


class Confirmation(Message):
    round: int


BUILT_IN = type("Confirmation", (Message,), {"__module__": "p2pfl.rounds"})


def listening(*kinds):
    """A dispatch with a handler for each kind, and the list of what they get."""
    heard = []
    dispatch = Dispatch(lambda _: None)
    for kind in kinds:
        role = type("Role", (), {"hear": kind.handler(lambda _, message, peer: heard.append(message))})
        dispatch.add([role()])
    return dispatch, heard


def test_each_of_two_namesakes_reaches_its_own_handler():
    dispatch, heard = listening(Confirmation, BUILT_IN)
    for message in (Confirmation(1), BUILT_IN()):
        assert dispatch.run_now(PEER, encode(message).content)
    assert heard == [Confirmation(1), BUILT_IN()]


async def test_a_built_in_handler_never_gets_a_namesake():
    dispatch, _ = listening(BUILT_IN)
    with pytest.raises(MismatchError, match="'Confirmation'"):
        await dispatch.run(PEER, encode(Confirmation(1)).content, asked=False)


def test_the_tag_stays_and_only_a_namesake_has_a_further_field():
    class Greeting(Message):
        round: int

    body = encode(Finished(3))
    assert (body.tag, body.content.fields) == ("Finished", {"round": 3, OWN_FIELD: True})
    assert encode(Share()).content.fields == {OWN_FIELD: True}
    assert kind_of(body) == "message Finished"
    assert encode(Greeting(3)).content.fields == {"round": 3}


@pytest.mark.parametrize("expecting", [False, True])
def test_the_message_of_an_older_node_reaches_the_handler(expecting):
    dispatch, heard = listening(Finished)
    dispatch.expecting = expecting
    assert dispatch.run_now(PEER, Incoming("Finished", {"round": 3}, ()))
    assert heard == [Finished(3)]


async def test_a_built_in_request_that_comes_before_its_role_is_not_given_to_a_namesake():
    dispatch, heard = listening(Confirmation)
    dispatch.expecting = True
    early = Incoming("Confirmation", {"round": 3, "signature": ""}, ())
    assert not dispatch.run_now(PEER, early)
    with pytest.raises(HandlerError, match="yet"):
        await dispatch.run(PEER, early, asked=True)
    assert not heard


def test_an_explicit_tag_and_a_subclass_stand_for_the_type_with_that_tag():
    class Renamed(Message, tag="Confirmation"):
        round: int

    class Confirmation(masked.Confirmation):
        pass

    for kind in (Renamed, Confirmation):
        with pytest.raises(MessageError, match="same tag, 'Confirmation'"):
            Vocabulary([masked.Confirmation, kind])


def test_a_renamed_type_gets_the_messages_of_its_former_name():
    class Done(Message, tag="Finished"):
        round: int

    dispatch, heard = listening(Done)
    assert dispatch.run_now(PEER, encode(Finished(3)).content)
    assert heard == [Done(3)]


def test_a_vocabulary_finds_a_namesake_by_its_tag():
    assert "Finished" in Vocabulary([Finished])
    assert Vocabulary([Finished])["Finished"] is Finished


def built_in_tags():
    """Read from the source, since some modules need packages that may be missing."""
    sources = (path.read_text("utf-8") for path in Path(p2pfl.__file__).parent.rglob("*.py"))
    classes = [node for text in sources for node in ast.parse(text).body if isinstance(node, ast.ClassDef)]
    names, tags = {"Message", "Request"}, {}
    while True:
        known = len(tags)
        for node in classes:
            bases = {ast.unparse(base).partition("[")[0].rpartition(".")[2] for base in node.bases}
            if bases & names and node.name != "Request":
                names.add(node.name)
                tags[node] = next((each.value.value for each in node.keywords if each.arg == "tag"), node.name)
        if len(tags) == known:
            return set(tags.values())


@pytest.mark.slow
def test_no_built_in_message_takes_a_further_plain_name():
    plain = {tag for tag in built_in_tags() if "/" not in tag}
    assert not plain - PLAIN_TAGS, 'give these a tag such as "group/status", and do not add them to PLAIN_TAGS'


@pytest.mark.slow
@pytest.mark.parametrize("family", [None, "star", "ring"])
def test_a_script_uses_built_in_names_in_each_topology(family):
    class Progress:
        def __init__(self):
            self.heard = []

        @Finished.handler
        def finished(self, message, peer):
            self.heard.append(message.round)

        @Share.handler
        def share(self, message, peer):
            raise AssertionError("nobody sends this one")

        @Train.handler
        async def train(self, ask, peer):
            return Update(ask.round + 1)

    async def site():
        async with p2pfl.Group() as group:
            group.node.add(Progress())
            rounds = group.rounds({"w": np.zeros(3, np.float32)}, 2)
            async for round in rounds:
                if round.number == 1 and family != "star":
                    assert await next(iter(group.node.peers)).ask(Train(7)) == Update(8)
                round.state = {"w": round.state["w"] + group.index}
                await round.average()
        return rounds.state["w"][0]

    settings = {"topology.family": family, "unmasked": family == "ring"} if family else {}
    assert p2pfl.simulate(site, nodes=3, settings=settings).results == pytest.approx([2] * 3, abs=1e-3)
