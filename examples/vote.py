"""Votes among five nodes. The result is known as soon as a majority agrees, without waiting for a sleeping node."""

import asyncio
from contextlib import AsyncExitStack

from p2pfl import Message, Node, Peer, Request


class Ballot(Message):
    yes: bool


class Vote(Request[Ballot]):
    proposal: str


class Voter:
    """Says yes to any proposal that contains its wish, after some time to think."""

    def __init__(self, wish: str, seconds: float = 0.0) -> None:
        self.wish = wish
        self.seconds = seconds

    @Vote.handler
    async def vote(self, request: Vote, peer: Peer) -> Ballot:
        await asyncio.sleep(self.seconds)
        return Ballot(self.wish in request.proposal)


async def accepted(node: Node, proposal: str) -> bool:
    """Whether more than half of all peers say yes. Leaving `async with` cancels the requests that are still open."""
    voters = node.peers
    votes = {True: 0, False: 0}
    async with node.ask_all(voters, Vote(proposal)) as ballots:
        async for peer, ballot in ballots:
            print(f"{proposal}: {peer.name} says {'yes' if ballot.yes else 'no'}")
            votes[ballot.yes] += 1
            if votes[ballot.yes] > len(voters) / 2:
                return ballot.yes
    return False


async def main() -> None:
    voters = {"Ada": Voter("tea"), "Emmy": Voter("tea"), "Grace": Voter("tea"), "Mary": Voter("cake")}
    async with AsyncExitStack() as stack:
        chair = await stack.enter_async_context(Node(listen="127.0.0.1:0"))
        for name, voter in {**voters, "Rip": Voter("sleep", seconds=3600)}.items():
            await stack.enter_async_context(Node(voter, peers=chair.addresses, name=name))
        await chair.linked(5)
        for proposal in ("more tea", "more cake"):
            print(f"{proposal} is {'accepted' if await accepted(chair, proposal) else 'rejected'}")


if __name__ == "__main__":
    asyncio.run(main())
