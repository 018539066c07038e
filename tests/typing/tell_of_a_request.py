"""A request is asked, and not told."""

from p2pfl import Message, Node, Request


class Score(Message):
    value: float


class Grade(Request[Score]):
    round: int


class Grader:
    async def run(self, node: Node) -> None:
        await node.peers[0].tell(Grade(1))  # E: arg-type
        await node.tell_all(node.peers, Grade(1))  # E: arg-type
