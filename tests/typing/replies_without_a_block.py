"""Replies are read within the block of their requests."""

from p2pfl import Message, Node, Request


class Score(Message):
    value: float


class Grade(Request[Score]):
    round: int


class Grader:
    async def run(self, node: Node) -> None:
        async for peer, score in node.ask_all(node.peers, Grade(1)):  # E: attr-defined
            print(peer, score)
        asking = node.ask_all(node.peers, Grade(2))
        async with asking as replies:
            async for peer, score in replies:
                print(peer.name, score.value)
        print(asking.failed, asking.waiting)
