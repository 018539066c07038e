"""Every message type of the package declares what it reveals, and the table of what leaves has each kind."""

from collections import Counter

import pytest

from p2pfl.course.policy.disclosures import DISCLOSURES, UPDATES
from p2pfl.errors import MessageError
from p2pfl.wire.codec import encode
from p2pfl.wire.fields import has_tensors
from p2pfl.wire.message import Message, Request, reveals_of
from p2pfl.wire.reveals import Reveals
from tests.node.kit import Echo, Ping, Pong, linked
from tests.package_classes import package_classes


def message_types():
    return [kind for kind in package_classes() if issubclass(kind, Message) and kind not in (Message, Request)]


@pytest.mark.slow
def test_every_message_type_of_the_package_has_a_declaration():
    kinds = message_types()
    assert {"Update", "Roster", "Tallied", "DescribeData"} <= {kind.__name__ for kind in kinds}
    undeclared = [f"{kind.__module__}.{kind.__name__}" for kind in kinds if not isinstance(reveals_of(kind), Reveals)]
    assert not undeclared, "write class Name(Message, reveals=Reveals.KIND)"


@pytest.mark.slow
def test_every_kind_of_a_course_but_nothing_is_in_one_row_of_the_table():
    """An edge has no examples. Its row allows nothing at a node that trains. A course bars the kinds of a group."""
    of_a_group = {Reveals.CALL}
    senders = {kind.__module__ for kind in message_types() if reveals_of(kind) in of_a_group}
    among_peers = {
        f"p2pfl.peer_protocol.calls.{name}" for name in ("step_messages", "absentees", "outlier_news", "incomplete")
    }
    of_scripts = {
        f"p2pfl.script.course_backend.{name}" for name in ("run.messages", "pooling.sum_messages")
    }  # allowed by `own_kinds`
    of_scripts.add("p2pfl.script.backend.first_comparison")
    of_services = {f"p2pfl.studies.runners.{name}" for name in ("script_progress", "stopped_jobs")}  # in no course
    assert senders == among_peers | of_scripts | of_services
    rows = Counter(kind for row in (*UPDATES, *DISCLOSURES) if row.sender != "edge" for kind in row.kinds)
    assert rows == dict.fromkeys(set(Reveals) - {Reveals.NOTHING} - of_a_group, 1)


def test_every_kind_has_words_of_its_own():
    """An enum makes members with equal values one member, so one kind would be allowed with the other."""
    assert len(Reveals.__members__) == len(Reveals)


@pytest.mark.slow
def test_messages_that_are_not_recorded_have_no_tensors():
    """The exceptions have random bytes or keys, or the encrypted bytes of a link whose ends record their messages."""
    unrecorded = [kind for kind in message_types() if reveals_of(kind) in (Reveals.NOTHING, Reveals.NODE)]
    exceptions = {"Parcel", "TakeParcel", "Cargo", "LinkBytes", "AddToKey", "KeyParts"}
    assert {kind.__name__ for kind in unrecorded if has_tensors(kind)} == exceptions


def test_a_subclass_does_not_inherit_the_declaration():
    class Round(Message, reveals=Reveals.NOTHING):
        round: int

    class RoundAndLoss(Round):
        loss: float

    class DeclaredLoss(Round, reveals=Reveals.METRICS):
        loss: float

    messages = (Round(1), RoundAndLoss(1, 0.5), DeclaredLoss(1, 0.5))
    expected = [Reveals.NOTHING, None, Reveals.METRICS]
    assert [reveals_of(type(message)) for message in messages] == expected
    assert [encode(message).reveals for message in messages] == expected


async def test_message_types_of_users_need_no_declaration():
    assert reveals_of(Ping) is reveals_of(Pong) is None
    async with linked(far=(Echo(),)) as (node, _):
        assert await node.peer("b").ask(Ping(1)) == Pong(2)


async def test_a_node_that_bars_undeclared_types_sends_none():
    async with linked(far=(Echo(),)) as (node, _):
        node.dispatch.barred = {None}
        with pytest.raises(MessageError, match="Ping declares nothing"):
            await node.peer("b").ask(Ping(1))
