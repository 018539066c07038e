"""The exceptions of p2pfl.

P2pflError
├── UserError                 a mistake of the user; the message names the field and the fix
│   ├── ConfigError           a course file, a topology file, an option
│   │   ├── LabelsNotClasses  the task needs classes, but the labels look like quantities
│   │   ├── NoModelYet        a folder has no model so far, and is not damaged
│   │   └── PolicyError       a course or a script breaks the policy of this site
│   ├── IdentityError         a key file that is missing, readable by others, or damaged
│   ├── InvalidTree           a value that a group cannot add; the message names the tensor
│   └── MissingPackage        an optional package; the message contains the install command
├── LinkError                 a link could not be made, or was lost
│   ├── PeerUnreachable       nobody answers at the address
│   ├── ListenFailed          the port is in use, or may not be bound
│   ├── LinkClosed            the peer closed the link
│   ├── LinkTruncated         the connection ended without a goodbye
│   ├── LinkSilent            the peer sent nothing for too long
│   ├── LinkRefused           one end rejected the link (a duplicate, too many links)
│   │   └── LinkToSelf        the dialled address is that of this node
│   ├── HandshakeFailed       the handshake failed: garbage, another network key, a wrong signature
│   │   ├── UntrustedPeer     the trust policy rejects the peer's identity
│   │   └── VersionMismatch   the two ends have different protocol numbers
│   └── RemoteProtocolError   the peer broke the protocol
├── MessageError              this node cannot send the message (its type, a field, its size)
├── ImpossibleValue           a value of a message that no version of a program can send
├── RemoteError               the peer's handler failed; names the node, the request and the reason
│   ├── RemoteUnready         the peer does not handle the request yet: it is still starting
│   ├── UnknownRequest        the peer does not handle the request: its program may be older or newer
│   ├── RemoteSpent           the peer refuses the request, because its privacy budget is spent
│   ├── RemoteDiverged        the peer's training has given NaN or infinite numbers
│   └── MessageMismatch       the two programs define the request, or its reply, differently
├── CourseError               the course cannot continue
│   ├── RequestDeclined       this node has a reason not to answer, and reports that itself
│   ├── RequestOutdated       a peer asked for something that is past, as after a change of the leader
│   ├── PeersLost             no other node could be reached for too long
│   ├── NotAdmitted           this site was removed, or its invitation is refused
│   ├── RunReplaced           the server of this client has started another run
│   ├── AggregationAborted    a secure aggregation was stopped; names the peers that caused it
│   │   ├── SessionOutdated   a request belongs to a sum that this node has left
│   │   └── SessionsExceeded  the site's policy allows no further sum within this hour
│   ├── MethodFailed      the code of a method on tables has raised an exception; no site is blamed
│   ├── SumLost               a group's sum failed while its masks came off
│   ├── TooFewMembers         too few sites are left for a call
│   │   └── RoundsAbandoned   a loop of rounds ends without the run's final model
│   └── PrivacySpent          the privacy budget is spent
├── RankLost                  another process of this site has ended or failed
├── CallCancelled             another process of this site has cancelled the call; a TimeoutError
├── JournalError              a journal cannot be written or read
└── ComputeError              a worker could not compute a job
    └── TrainingDiverged      a training has given NaN or infinite numbers
"""

import errno
import shlex
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cached_property
from string.templatelib import Template
from typing import Literal

from p2pfl.remedy import Remedy, Wording, render
from p2pfl.text import plain, printable

LinkFault = Literal["goodbye", "closed", "truncated", "silent", "refused", "timeout", "no_route", "protocol", "other"]
"""The way in which a link ended, or a dial failed. "goodbye": the peer has closed it. "closed": this node has.
"protocol": one of the two hosts must upgrade p2pfl."""
DiskFault = Literal["full", "failing", ""]
"""The state of a disk that has caused an error; empty if the error has another cause."""
_SQLITE_IOERR = 10
_SQLITE_FULL = 13


class P2pflError(Exception):
    """The base class: `except P2pflError` catches everything that this package raises on purpose.

    The message is `problem`, followed by `remedy` if that is given apart. Its wording may change in any release, so
    decide by the class and the fields of an error.
    """

    remedy = ""
    """The advice in the message, if it is given apart."""
    _problem = ""
    _parts: tuple[object, str | Template] | None = None  # the problem and the remedy, which may hold a `Remedy`

    def __init__(self, *args: object, remedy: str | Template = "") -> None:
        super().__init__(*args)
        if remedy or (args and isinstance(args[0], Template)):
            self._parts = args[0], remedy
            self.word_for("command")

    def word_for(self, wording: Wording) -> None:
        """Name the settings in the message as options of a command, or as arguments of `Group`."""
        if self._parts is None:
            return
        self._problem, self.remedy = (render(part, wording) for part in self._parts)
        self.args = (f"{self._problem}; {self.remedy}" if self.remedy else self._problem,)

    @cached_property  # a subclass may have a field of this name
    def problem(self) -> str:
        """The message without `remedy`, for a caller that has better advice."""
        return printable(self._problem) or str(self)

    def __str__(self) -> str:
        """The message without terminal control characters, because it may quote a peer."""
        return printable(super().__str__())


def _plain(error: Exception) -> str:
    """The message of an error that mostly quotes a peer, on one line and without markup."""
    return plain(Exception.__str__(error))


class UserError(P2pflError):
    """A mistake of the user. The message is one sentence with the field, what is wrong with it, and the fix."""


class ConfigError(UserError):
    """A course file, a topology file or an option is wrong.

    `settings`, such as "train.steps", are those that do not suit the rest of the course, if they are known.
    """

    def __init__(self, *args: object, remedy: str | Template = "", settings: Iterable[str] = ()) -> None:
        super().__init__(*args, remedy=remedy)
        self.settings = frozenset(settings)


class LabelsNotClasses(ConfigError):
    """The task needs classes, but the labels look like the quantities of a regression."""


class NoModelYet(ConfigError):
    """A folder has no model so far, as at the first start of a service. Damage raises another ConfigError."""


class PolicyError(ConfigError):
    """A course or a script breaks the policy of this site. `rules` names the broken rules, or the word of a stop."""

    def __init__(self, sentences: str, rules: tuple[str, ...] = (), *, remedy: str = "") -> None:
        super().__init__(sentences, remedy=remedy)
        self.rules = rules


class IdentityError(UserError):
    """A key file is missing, readable by others, or damaged."""


class InvalidTree(UserError):
    """A pytree cannot be added: a leaf is no number, is not finite, or differs in its shape from the others'."""


class MissingPackage(UserError):
    """An optional package is missing. The message contains the command that installs it."""

    def __init__(self, need: str, install: str) -> None:
        super().__init__(f"{need} needs a package that is not installed: {install}")


class LinkError(P2pflError):
    """A link could not be made, or was lost. `fault` says in which way."""

    __str__ = _plain
    fault: LinkFault = "other"

    def __init__(self, *args: object, remedy: str = "", fault: LinkFault | None = None) -> None:
        super().__init__(*args, remedy=remedy)
        self.fault = fault or self.fault


class PeerUnreachable(LinkError):
    """Nobody answers at the address."""


class ListenFailed(LinkError):
    """The address cannot be listened on."""


class LinkClosed(LinkError):
    """The peer closed the link with a goodbye."""


class LinkTruncated(LinkError):
    """The connection ended without a goodbye: a crash, a cut cable, or an attacker."""

    fault = "truncated"


class LinkSilent(LinkError):
    """The peer sent nothing for too long."""

    fault = "silent"


class LinkRefused(LinkError):
    """One end rejected this link, as a duplicate or because it has too many links."""


class LinkToSelf(LinkRefused):
    """The dialled address is that of this node, or of another process with its identity."""

    is_twin = False
    """Whether it is known to be another process."""


class HandshakeFailed(LinkError):
    """The two ends could not set up a secure channel.

    `expected` is the id of the peer that was dialled, if another one has answered.
    """

    def __init__(self, *args: object, remedy: str = "", expected: str = "") -> None:
        super().__init__(*args, remedy=remedy)
        self.expected = expected


class UntrustedPeer(HandshakeFailed):
    """The peer has proven its identity, but the trust policy rejects it."""


class VersionMismatch(HandshakeFailed):
    """The two ends have different protocol numbers. The message says which one must upgrade."""

    fault: LinkFault = "protocol"


class RemoteProtocolError(LinkError):
    """The peer broke the protocol."""


class MessageError(P2pflError):
    """This node cannot send the message."""


class ImpossibleValue(P2pflError, ValueError):
    """A message has a value that no version of its program can send, such as a negative count.

    Raise it in `__post_init__` of a message type: a peer that sends such a value breaks the protocol. After a plain
    ValueError or TypeError the message is rejected, but the peer gets no strike.
    """


class RemoteError(P2pflError):
    """A peer's handler failed.

    `node` is the peer that failed, `request` the tag of the request, and `reason` the peer's explanation as plain text.
    """

    __str__ = _plain

    def __init__(self, node: str, request: str, reason: str, task: str = "") -> None:
        what = f"to {task}" if task else f"at {request}"
        super().__init__(f"{node} failed {what}: {reason}")
        self.node = plain(node)
        self.request = request
        self.reason = plain(reason)


class RemoteUnready(RemoteError):
    """The peer does not handle the request yet, because it is still starting. Try again later."""


class UnknownRequest(RemoteError):
    """The peer does not handle the request. It may run an older or a newer version of the program."""


class RemoteSpent(RemoteError):
    """The peer refuses the request, because its privacy budget is spent."""


class RemoteDiverged(RemoteError):
    """The peer's training has given NaN or infinite numbers."""


class MessageMismatch(RemoteError):
    """The two nodes define the request or its reply differently: a field is missing, or has another type."""


class CourseError(P2pflError):
    """The course cannot continue."""

    __str__ = _plain


class RequestDeclined(CourseError):
    """This node has a reason not to answer, and reports that itself. Nothing has failed."""


class RequestOutdated(CourseError):
    """A peer has asked for something that is past, as after a change of the leader. Nobody is at fault."""


class PeersLost(CourseError):
    """No other node of the course could be reached for too long. Committed rounds are safe."""


class NoUpdates(CourseError):
    """A run has come to its end, but none of its rounds has brought an update."""


class NotAdmitted(CourseError):
    """This site was removed from the course, or its personal invitation is used, void or expired."""


class RunReplaced(CourseError):
    """The server of this client has started another run. Run the same command again to join it."""


class AggregationAborted(CourseError):
    """An aggregation was stopped. `culprits` are the ids of the peers that caused this, if they are known."""

    def __init__(self, sentence: str, culprits: tuple[str, ...] = ()) -> None:
        super().__init__(f"{', '.join(culprits)} {sentence}" if culprits else sentence)
        self.culprits = culprits


class SumOverflow(AggregationAborted):
    """The result of a group's step does not fit its type. Its callers get InvalidTree, since repeating cannot help."""


class MethodFailed(CourseError):
    """The code of a method on tables has raised an exception, which is the `__cause__`. No site is blamed."""


class SumLost(CourseError):
    """A sum has failed after its masks had begun to come off, and cannot be made again among the same sites."""


class TooFewMembers(CourseError):
    """So many members have left a group in order that a call can no longer be made."""


class RoundsAbandoned(TooFewMembers):
    """A loop of rounds ends without the run's final model, because other sites have left or were out of reach."""


class SessionOutdated(AggregationAborted, RequestOutdated):
    """A request belongs to a masked sum that this node has left, or has forgotten in a restart."""


class SessionsExceeded(AggregationAborted):
    """A site has been in as many masked sums within an hour as its policy allows."""


class PrivacySpent(CourseError):
    """The privacy budget is spent. Nothing was released beyond it."""


class RankLost(P2pflError):
    """Another rank of this site has ended or failed, so the site cannot go on. The other sites do."""


class CallCancelled(P2pflError, TimeoutError):
    """Another rank of this site has cancelled the call, as when its deadline has passed a moment sooner."""


class JournalError(P2pflError):
    """A journal cannot be written or read."""

    @property
    def disk(self) -> DiskFault:
        """The state of the disk, if an error of the system or of SQLite is the cause."""
        cause = self.__cause__
        if isinstance(cause, JournalError):
            return cause.disk
        if isinstance(cause, OSError):
            return "full" if cause.errno in (errno.ENOSPC, errno.EDQUOT) else "failing"
        code = getattr(cause, "sqlite_errorcode", 0) & 0xFF
        return "full" if code == _SQLITE_FULL else "failing" if code == _SQLITE_IOERR else ""


class ComputeError(P2pflError):
    """A worker could not compute a job."""


class TrainingDiverged(ComputeError):
    """A training has given NaN or infinite numbers."""

    def __init__(
        self, sentence: str = "the trained model has NaN or infinite numbers; lower the learning rate"
    ) -> None:
        super().__init__(sentence)


def is_mistake(error: Exception) -> bool:
    """Whether an error shows wrong code or settings, and is none of the failures that a course outlives."""
    return isinstance(error, ConfigError) or not isinstance(error, (P2pflError, TimeoutError, MemoryError))


def pip_install(*requirements: str) -> str:
    """The command that installs packages, such as "ray>=2.40".

    It names the packages themselves, not an extra of p2pfl: for an extra, pip would look for p2pfl on PyPI.

    >>> pip_install("ray>=2.40")
    "pip install 'ray>=2.40'"
    """
    return shlex.join(("pip", "install", *requirements))


@contextmanager
def needs_package(need: str, *requirements: str) -> Iterator[None]:
    """Raise MissingPackage if the block cannot import an optional package. `requirements`: see `pip_install`."""
    try:
        yield
    except ImportError as error:
        raise MissingPackage(need, pip_install(*requirements)) from error


def require(holds: bool, sentence: str | Template, *, remedy: str = "", settings: Iterable[str] = ()) -> None:
    """Raise ConfigError with this sentence and these fields unless the condition holds."""
    if not holds:
        raise ConfigError(sentence, remedy=remedy, settings=settings)


@contextmanager
def worded_for(wording: Wording) -> Iterator[None]:
    """Let the errors of a block name each `Remedy` as their reader has written it."""
    try:
        yield
    except P2pflError as error:
        error.word_for(wording)
        raise


def require_posix(what: str) -> None:
    """Raise UserError on a system without the file locks and signals of POSIX."""
    try:
        import fcntl  # noqa: F401, PLC0415 - Windows has none
    except ImportError:
        raise UserError(f"{what} is not supported on this system; use Linux or macOS, or WSL on Windows") from None


def unknown(field: str | Remedy, name: str, choices: Iterable[str]) -> ConfigError:
    """The error for a name that is not among `choices`. It suggests the nearest one."""
    from difflib import get_close_matches  # noqa: PLC0415 - every command loads this module

    known = sorted(choices)
    near = get_close_matches(name, known, n=1, cutoff=0.5)
    mend = (
        f"did you mean {near[0]!r}?" if near else f"it must be one of {', '.join(known)}" if known else "leave it out"
    )
    return ConfigError(t"{field} {name!r} is unknown; {mend}")
