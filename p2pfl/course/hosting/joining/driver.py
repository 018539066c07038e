"""Takes a site through the steps of joining. It asks peers and the disk; a `JoiningSite` adds what differs by site."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, Protocol

from p2pfl.course.hosting.joining.listed_seats import ListedSeats
from p2pfl.course.hosting.joining.offers import CourseText, ask_hub, ask_member, contacts, fetch_offer, store_course
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.joining.resume import OpenRun, RunFiles, StoredRun, begin, begun, forget_votes, resume_run
from p2pfl.course.hosting.joining.seats import Join, SeatAnswer
from p2pfl.course.hosting.joining.steps import Accepted, Offered, Ready, Seated
from p2pfl.course.policy.rules import Breach
from p2pfl.course.references import seal_code
from p2pfl.course.run_files import host_trains, store_host_train
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.errors import CourseError, PolicyError, require
from p2pfl.learn.arrays import Floats
from p2pfl.learn.first_model import FirstModel
from p2pfl.learn.training.per_seat import HostTrain, as_options

__all__ = ["Joiner", "JoiningSite", "OwnCode"]


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class OwnCode:
    """The code with which a site trains and evaluates. It reads the data itself."""

    fit: Callable[..., Any]
    score: Callable[..., Any] | None
    check: Callable[[CourseText], None]
    """Raises ConfigError if the code's model does not fit the `layout` and `frozen` of a course."""
    entered: Callable[[CourseText, OpenRun, Sequence[int]], None]
    """Called when the site has a seat, with all seats that train."""
    first: Callable[[], FirstModel] | None = None
    """Gives the model that the code has begun with, if it has one."""
    hooks: bool = False
    """Whether `fit` applies the corrections of gradients; see ArrayFunctions."""
    path: str = ""
    """The import path of `fit`, if it has one."""
    concluded: Callable[[Floats], None] = lambda params: None
    """Gets the final model once it is saved, on another thread. Nobody writes to it."""


class JoiningSite[ReadyT_co: Ready](Protocol):
    """The work of one kind of site between the steps, in the order of these methods. Each may raise a UserError."""

    def review(self) -> Sequence[Breach]:
        """Show the course, and find the rules that it breaks. This reads no data."""

    async def confirm(self, accepted: Accepted) -> None:
        """Check all else that can be known without a seat."""
        return

    async def complete(self, seated: Seated) -> CourseText:
        """Give the hub what its draft lacks, and wait for the complete course."""
        raise CourseError("the hub has not completed its course; install the same p2pfl on both hosts")

    async def check_model(self, course: CourseText) -> None:
        """Compare the model of the site's own code with that of the complete course."""
        return

    async def load(self, seated: Seated) -> ReadyT_co:
        """Load data and model, and open the run."""


class Joiner:
    """Gets one node into one run. Whoever makes it closes its `files`."""

    def __init__(self, policy: PolicyCheck) -> None:
        self.policy, self.node, self.options, self.display = policy, policy.node, policy.options, policy.display
        self.files = RunFiles()
        self.kept: OpenRun | None = None
        """The folder of the run, once it is open."""

    async def offer(
        self,
        left: StoredRun | None,
        *,
        flower: bool = False,
        chosen: bool = False,
        is_wanted: Callable[[str], bool] = lambda run: True,
    ) -> Offered:
        """Wait until a peer offers a course; see `fetch_offer`."""
        course = await fetch_offer(
            self.node, self.options, self.display.line, left, flower=flower, chosen=chosen, is_wanted=is_wanted
        )
        return Offered(course, begun(self.options, self.node.id, run=course.run))

    async def join[ReadyT_co: Ready](
        self, offered: Offered, read: Callable[[Offered], JoiningSite[ReadyT_co]]
    ) -> ReadyT_co:
        """Join an offered course. If the site refuses it at any step, the hub is told.

        `read`: reads the course for this kind of site, and refuses code that its user has not allowed.
        """
        is_new = offered.before is None
        async with self.policy.declining(offered.course, new=is_new):
            try:
                site = read(offered)
                ready = await site.load(await self._seated(offered, site))
            except PolicyError:
                if is_new and self.kept is not None:
                    self.kept.folder.end()  # the hub gives the seat to another node
                raise
        await store_course(ready.kept.journal, ready.courier.course)
        return ready

    async def _seated(self, offered: Offered, site: JoiningSite[Ready]) -> Seated:
        breaches = site.review()
        accepted = offered.accept(breaches)
        for breach in breaches:
            self.policy.tell(breach)
        await site.confirm(accepted)
        if not accepted.course.draft:
            await site.check_model(accepted.course)  # first, so that a model which does not fit takes no seat
            return await self._take_seat(accepted)
        seated = await self._take_seat(accepted)
        seated = seated.completed(await site.complete(seated))
        await site.check_model(seated.course)
        return seated

    async def _take_seat(self, accepted: Accepted) -> Seated:
        node, course, policy = self.node, accepted.course, self.policy
        taken = [peer.seat for peer in contacts(node, course.run)]
        if (seated := accepted.seated_alone(node.id, self.options.seat, taken)) is not None:
            return seated
        request = accepted.seat_request(self.options.name, policy.wanted_seat(), policy.own_train)
        if course.terms.all_give_seats and not course.draft:
            answer = await ask_member(node, course.run, lambda peer: peer.ask(request))
        else:
            answer = await self._ask_hub(course, request)
        return accepted.seated(answer, node.transport.signer)

    async def _ask_hub(self, course: CourseText, request: Join) -> SeatAnswer:
        """Ask for the seat that the user wants, or else for this host's place in the list, or else for any."""
        node = self.node
        if request.seat is not None or (listed := await ListedSeats(node, self.options, course.terms).wanted()) is None:
            return await ask_hub(node, course.hub, request)
        answer = await ask_hub(node, course.hub, replace(request, seat=listed))
        if answer.seat is None:
            answer = await ask_hub(node, course.hub, request)
        if answer.seat not in (None, listed):
            self.display.line(
                f"note: this host has seat {answer.seat}, although its place in --peers is that of seat {listed}; the "
                "list decides the seats of a new run if all hosts have the same one, and none has --seat"
            )
        return answer

    async def open(self, seated: Seated, tables: Mapping[str, Any], *, sealed: bool = False) -> OpenRun:
        """Open the folder of a resumed run, or make one for the course with these tables, unless that is done.

        `sealed`: whether the course is the user's own, so that its code needs no permission later.
        """
        course, (seat, grant), before, train = seated.course, seated.own, seated.before, self.policy.own_train

        def opened(held: ExitStack) -> OpenRun:
            if before is not None:
                _check_host_train(before, train)
                held.enter_context((kept := resume_run(self.display, before)).folder)
                return kept
            mark = RunMark(course.run, course.hash, self.node.id, seat, grant=grant, lost_votes=seated.lost_votes)
            held.enter_context((kept := begin(self.options, self.policy.marked(mark), tables)).folder)
            store_host_train(kept.folder.path, seat, train)
            if sealed:
                seal_code(kept.folder.path, tables)
            return kept

        if self.kept is None:
            self.kept = await self.files.open(opened)
            self.policy.sent.open(self.kept.folder)  # before any data leave
            await forget_votes(self.kept)
        return self.kept


def _check_host_train(before: StoredRun, own: HostTrain) -> None:
    """Raise ConfigError if a host would resume a run with other settings than those that the hub has recorded."""
    then = host_trains(before.path).get(before.mark.seat, {})
    had = f"with {as_options(then)}" if then else "without --train options"
    require(then == own, f"this host began {before.path} {had}; resume it in the same way, or join anew with --fresh")
