"""The trees and layouts in the messages of a step are flat bytes."""

import numpy as np
import pytest

from p2pfl.errors import RemoteProtocolError
from p2pfl.node.node import Node
from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.calls.step_messages import FirstTree, PlainTree, RefuseTree, bytes_spec
from p2pfl.wire.codec import decode, encode, pack


@pytest.mark.parametrize("array", [np.zeros(4, np.float32), np.zeros((2, 2), np.uint8), np.zeros((), np.uint8)])
def test_other_arrays_are_refused(array) -> None:
    for message in (FirstTree(array), PlainTree(array, 1.0), RefuseTree("ticket", CallId("sum"), array)):
        with pytest.raises(RemoteProtocolError, match=r"\$\.(content|layout)"):
            decode(type(message), encode(message).content)


def test_a_large_tree_is_admitted_once_it_is_expected() -> None:
    node, size = Node(), 1 << 27
    head = pack("reply", 1, encode(PlainTree(np.empty(size, np.uint8), 1.0))).head
    assert not node.dispatch.admit(head, (size,))
    node.expect(bytes_spec(size))
    assert node.dispatch.admit(head, (size,))
