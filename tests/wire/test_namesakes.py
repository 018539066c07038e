"""A program's message may have the name of a built-in one."""

from types import SimpleNamespace

import numpy as np
import pytest

import p2pfl
from p2pfl import Message, MessageError, Request, Vocabulary
from p2pfl.journal.sent import kind_of
from p2pfl.node.dispatch import Dispatch, HandlerError
from p2pfl.sums.masked import messages as masked
from p2pfl.wire.codec import MismatchError, encode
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


def test_only_a_built_in_tag_has_a_prefix_and_only_on_the_wire():
    own, built_in = encode(Confirmation(3)), encode(BUILT_IN())
    assert own.packet("tell", 1).head == b'["tell",1,"Confirmation",{"round":3}]'
    assert built_in.packet("tell", 1).head == b'["tell",1,"p2pfl/Confirmation",{}]'
    assert own.content.tag == built_in.content.tag == "Confirmation"
    assert kind_of(own) == kind_of(built_in) == "message Confirmation"  # as in the stored lines of sent.jsonl


def test_a_namesake_is_not_taken_for_a_built_in_reply():
    with pytest.raises(MismatchError, match="was expected"):
        Dispatch(lambda _: None).checked((BUILT_IN,), encode(Confirmation(3)).content)


async def test_a_built_in_request_that_comes_before_its_role_is_not_given_to_a_namesake():
    dispatch, heard = listening(Confirmation)
    dispatch.expecting = True
    early = Incoming("p2pfl/Confirmation", {"round": 3}, ())
    assert not dispatch.run_now(PEER, early)
    with pytest.raises(HandlerError, match="yet"):
        await dispatch.run(PEER, early, asked=True)
    assert not heard


def test_an_explicit_tag_and_a_subclass_stand_for_the_type_with_that_tag():
    class Renamed(Message, tag="p2pfl/Confirmation"):
        round: int

    class Confirmation(masked.Confirmation):
        pass

    for kind in (Renamed, Confirmation):
        with pytest.raises(MessageError, match="same tag"):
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
