"""Messages without arrays compare, hash and print like any frozen dataclass."""

from dataclasses import field, make_dataclass
from itertools import product

from p2pfl.wire.message import Message


class Options(Message):
    plain: int
    ignored: int = field(compare=False)
    unhashed: int = field(hash=False)
    secret: int = field(repr=False)


def test_the_options_of_fields_hold() -> None:
    fields = {"plain": {}, "ignored": {"compare": False}, "unhashed": {"hash": False}, "secret": {"repr": False}}
    usual = make_dataclass("Options", [(name, int, field(**each)) for name, each in fields.items()], frozen=True)
    for values in product((0, 1), repeat=4):
        ours, theirs = Options(*values), usual(*values)
        assert (repr(ours), hash(ours)) == (repr(theirs), hash(theirs))
        assert (ours == Options(0, 0, 0, 0)) == (theirs == usual(0, 0, 0, 0))
        assert ours != theirs


def test_a_message_with_its_own_equality_is_hashable() -> None:
    class Lenient(Message):
        number: int

        def __eq__(self, other: object) -> bool:
            return True

    assert Lenient(1) == Lenient(2)
    assert hash(Lenient(1)) == hash((1,))
