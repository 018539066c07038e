"""A request with one of several replies is answered by one of these, and the asker looks which."""

from p2pfl import Message, Node, Peer, Request


class Yes(Message):
    weight: float


class No(Message):
    reason: str


class Perhaps(Message):
    pass


class Vote(Request[Yes | No]):
    motion: str


class Voter:
    @Vote.handler  # E: arg-type
    async def vote(self, ask: Vote, peer: Peer) -> Yes | Perhaps:
        return Perhaps()


class Clerk:
    async def run(self, node: Node) -> None:
        vote = await node.peers[0].ask(Vote("lunch"))
        print(vote.weight)  # E: union-attr
