"""`Group`: equal peers that average and add in secret, and lose nothing when one of them dies.

This file has what a script can ask for, and checks its arguments. The work is done by a `GroupStay`, which `_entry_for`
chooses. A loop is in loop/rounds.py. Its means are made by peer_backend/ over peer_protocol/, or by course_backend/.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from p2pfl.errors import ConfigError, UserError, require, worded_for
from p2pfl.host.launched import Launched
from p2pfl.host.token_file import MonitorOptions
from p2pfl.node.node import Node, address_tuple
from p2pfl.node.peer import Peer
from p2pfl.node.waits.outlasting import outlast_cancellations
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.peer_protocol.status.pooled import PooledNumber
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.record_guard import NoisyTraining, checked_noise
from p2pfl.privacy.words import checked_words
from p2pfl.script.backend.settings import LoopSettings, Outliers, checked_name, checked_patience, checked_weight
from p2pfl.script.backend.tree_calls import TreeCall
from p2pfl.script.blocking import BlockingRounds, LoopThread
from p2pfl.script.loop.devices import ScriptDevices
from p2pfl.script.loop.rounds import GroupRounds
from p2pfl.script.loop.stay import GroupStay, ProcessEntry
from p2pfl.script.places.placing import placed
from p2pfl.script.places.simulated import GroupThread, simulated_host
from p2pfl.sums.trees.walk import walk
from p2pfl.system.forks import abandon
from p2pfl.system.launcher import has_other_ranks
from p2pfl.system.main_guard import require_main_guard

__all__ = ["BlockingGroup", "Group"]

_AMONG_PEERS = "peers"


class Group:
    """One member of a group of peers that train a model together, and add numbers under masks.

    Every host runs the same program, in its `main`:

        with Group(run="first") as group:
            data = load(group.index, group.size)
            for round in group.rounds(model, 100):
                train(model)
                round.average(weight=len(data))

    `p2pfl node`, `launch` and `simulate` say where it runs, and so do variables such as P2PFL_PEERS. Without them, pass
    `peers`, `network_key` and `folder`. With `topology` or `course`, or the options `--topology.family` or `--course`,
    the same program trains through a server or by gossip.

    An asyncio program writes `async with`, `async for` and `await`. A plain `with` gives a `BlockingGroup`.

    A *pytree* is a tensor, an array, a number, or dicts, lists and tuples of them. A result has the structure, types
    and devices of the caller's pytree, and all members that get it get the same bytes.

    Calls wait as long as it takes; give them a deadline with `asyncio.timeout`. A cancelled call leaves the group
    usable. A call copies its pytree when it begins, so it may run as a task beside the training.

    The ranks of a `torchrun` job are one member, if they run the same lines. Rank 0 speaks for them, with its weights
    and values, and all get each result and error. If one of them dies, the others raise RankLost.
    """

    def __init__(  # noqa: PLR0913 - options, each given by its name
        self,
        node: Node | None = None,
        *,
        peers: str | Sequence[str] = (),
        listen: str | Sequence[str] = (),
        network_key: str | Path | None = None,
        relays: str | Sequence[str] = (),
        folder: str | Path | None = None,
        topology: str = _AMONG_PEERS,
        course: str | Path | None = None,
        sites: int | None = None,
        roles: Sequence[object] = (),
        masked: bool = True,
        policy: Policy | str | Path | None = None,
        may_be_left_out: bool = False,
        accept: str | Sequence[str] = (),
        run: str = "",
        gone: str | Sequence[str] = (),
        patience: float = 0,
        noise: NoisyTraining | None = None,
        wait: bool = True,
        advertise: str | Sequence[str] = (),
        dial_only: bool = False,
        allow: str | Path | Sequence[str] | None = None,
        tls_cert: str | Path | None = None,
        tls_key: str | Path | None = None,
        tls_ca: str | Path | None = None,
        metrics_open: bool = False,
        metrics_off: bool = False,
        metrics_listen: str = "",
        live_token: str | Path | None = None,
    ) -> None:
        """`peers`: the addresses of all hosts, with this one's. A majority of them founds the group. A later member
        can join with one address or an invitation, but then has to trust the leader.

        `listen`: this host's address, or a port such as ":7700"; by default its port in `peers`, unless `dial_only`. A
        bare port is opened on all interfaces, unless all of `peers` are on this host. `advertise`: the address at which
        others reach it through a proxy, if that is not in `peers`. `relays`: the addresses of `p2pfl relay`.

        `network_key`: the file that `p2pfl key` has made, or an invitation as a file or a text. `allow`: the ids of the
        only peers to trust, or a file with them. With neither, only nodes on this host are trusted. `tls_cert`,
        `tls_key` and `tls_ca`: PEM files, for TLS around the links.

        `node`: a running node of your own in place of all these. Groups with different names in `run` can share it.

        `topology`: "peers", or a family such as "star" or "ring". `course`: a course file, with a topology, an
        algorithm and their settings. A command that names a topology replaces both. With a server, `peers` has only its
        address, and the server calls `serve`. `sites`: the number of sites that begin a run, unless `peers` has them.

        `roles`: objects whose handlers get the messages of other nodes. Their `run` starts once this node is a member,
        and is cancelled when the group is left. With roles, entering a new run also waits for the `neighbours`.

        `folder`: keeps this member's identity, its votes, the latest results and sent.jsonl. Without it, a restarted
        process is a new member. `masked`: False turns secure aggregation (masks) off. That lets the leader see every
        value, and needs no three members. `policy`: this site's rules, or their file; by default policy.toml, if the
        working folder has one.

        `may_be_left_out`: adds this consent to the policy. Without it, a masked run waits while this site is missing,
        since the sums with and without the site would show the others its update and its weight.

        `accept`: adds these words to the policy. A site raises PolicyError before it sends a value that would spoil the
        result or reveal its data. The error names the cause, the cure, and the word that accepts the harm.

        `run`: the name of the run. Members meet only within one run, and a folder keeps several. `gone`: hosts of
        `peers` that are lost for good, so that the run has no majority. All others then go on with its latest state,
        and leave those hosts out, as with `p2pfl leave-out`.

        `patience`: the least time in seconds to wait for a straggler, or for a member that is dead or has left before
        the end; `math.inf` waits for all. It only lengthens the default limits. If members differ, the largest counts.
        A masked run waits without a limit for a site that has not consented to being left out.

        `noise`: a `RecordNoise`, whose steps are charged before any call sends a value.

        `metrics_open`, `metrics_off`, `metrics_listen` and `live_token`: who can read /healthz, /metrics and the
        live page, as with the options of `p2pfl node`.

        Nothing is opened before the context is entered. Entering waits until this node is a member. `wait`: with False,
        the first call or `ready` waits instead, as it does while the application of a mounted node starts.
        """
        securing = {
            "network_key": network_key,
            "allow": allow,
            "tls_cert": tls_cert,
            "tls_key": tls_key,
            "tls_ca": tls_ca,
        }
        is_among_peers = topology == _AMONG_PEERS
        require(isinstance(topology, str) and bool(topology), f'topology is {topology!r}; name one, such as "ring"')
        # A text such as "no" is true, and must not pass for a consent.
        require(isinstance(may_be_left_out, bool), f"may_be_left_out is {may_be_left_out!r:.100}; pass True or False")
        self._options = GroupOptions(
            node=node,
            peers=address_tuple("peers", peers),
            listen=address_tuple("listen", listen),
            advertise=address_tuple("advertise", advertise),
            dial_only=dial_only,
            securing={name: value for name, value in securing.items() if value is not None},
            relays=address_tuple("relays", relays),
            folder=folder,
            course=None if course is None else Path(course).expanduser(),
            course_settings={} if is_among_peers else {"topology.family": topology},
            is_course_own=course is not None or not is_among_peers,
            sites=_checked_sites(sites),
            roles=_checked_roles(roles),
            masked=masked,
            policy=policy,
            may_be_left_out=may_be_left_out,
            accept=checked_words(accept),
            run=checked_name("run", run),
            gone=address_tuple("gone", gone),
            patience=checked_patience(patience),
            noise=checked_noise(noise),
            monitor=MonitorOptions(
                metrics_open, metrics_off, metrics_listen, None if live_token is None else Path(live_token).expanduser()
            ),
        )
        self._waits = wait
        # The stay is kept after the `with`, so that a script can still read its last result and its history.
        self._entry: GroupStay | None = None
        self._noise = noise  # the last one that was given, here or to `rounds`
        self._is_open = False  # whether calls are allowed

    # -- calls -------------------------------------------------------------------------------------------------------

    async def ready(self) -> None:
        """Wait until this node is a member, as every call does. Only a group that was entered at once needs that."""
        await self._open_entry().ready()

    def rounds[TreeT](  # noqa: PLR0913 - options, each given by its name
        self,
        model: TreeT,
        count: int | None = None,
        *,
        momentum: float = 0,
        bits: int = 32,
        overlap: bool = False,
        local: object = None,
        outliers: Outliers = "warn",
        noise: NoisyTraining | None = None,
    ) -> GroupRounds[TreeT]:
        """The rounds of a model, until the group has made `count`. Each begins with the global model.

        Without `count`, the loop is endless, among peers or on a star: only `finish` ends its run. An update that is
        not finite, or would ruin the model, then counts as `weight=0`, and its training is undone; see `round.skipped`.

        `model`: a torch module, or a list or dict of modules, whose frozen parameters are not sent; or a pytree, which
        `round.state` then holds. The first weights are one member's, and travel without a mask. `momentum`: Nesterov's,
        on the mean change.

        `bits`: the quantization of the changes; see `average`. `overlap`: overlaps communication with training. Each
        round but the last averages a quarter of the model, while the next round trains. The members then have one model
        only when the loop has ended.

        `local`: a list of what belongs to this site, such as its optimizer, its scheduler, a personalized layer of the
        model, or a dict. It is never sent. It is saved in the folder after each round, with the default random
        generators, and restored when the script resumes. Torch's optimizers need no name. With optax or Keras, pass
        `local` even if it is empty.

        `outliers`: with "warn", a member whose update would ruin the model stops with PolicyError. With "skip", a
        member whose update is far too long withdraws from that mean instead. All members must pass the same.

        `noise`: as for `Group`. Give it here if the script loads its data by `group.index`.

        The loop raises InvalidTree if the run has another model.
        """
        entry = self._open_entry()
        bits = entry.checked_bits(bits)
        settings = LoopSettings.checked(count, momentum, bits, overlap=overlap, local=local, outliers=outliers)
        if settings.is_endless:
            entry.check_endless()
            has_noise = noise is not None or self._noise is not None
            require(not has_noise, "each round spends the budget of noise, so pass group.rounds a count")
        self._noise = checked_noise(noise) or self._noise
        return entry.rounds(model, replace(settings, noise=noise))

    async def finish(self) -> None:
        """End the loop of rounds for all members, after this member's present round."""
        await self._open_entry().finish()

    async def start_from[TreeT](self, tree: TreeT, *, name: str = "") -> TreeT:
        """One member's pytree, which travels without a mask. A member that comes later gets the latest mean of it.

        Raises InvalidTree if the pytree differs from the others' in its names, shapes or types. Under masks, it raises
        PolicyError at the member that is to give it, if no other has the same values.
        """
        return await self._call(TreeCall("start_from", tree, 1, name))

    async def average[TreeT](
        self, tree: TreeT, weight: float | None = None, *, name: str = "", bits: int = 32
    ) -> TreeT:
        """The weighted mean over the members that take part in this step. Integers in or beside arrays are rounded.

        `weight`: the number of rows behind the value. A masked mean of at most 1,024 numbers with a float needs it,
        since only a ratio's own denominator as the weight hides its counts. For other calls, the default is 1.

        With `weight=0`, this member adds nothing, which under masks needs `may_be_left_out`. `name` tells calls with
        the same keys and shapes apart; a round may have only one of them without a name. If this member has missed the
        step, it gets the others' result; see `counted`. A call that has no result in its round returns NaN, or 0 for a
        sum, and has no `contributors`.

        `bits`: 16, or 8 down to 4, sends fewer bytes if the call has a last result. The change since that result is
        then quantized with stochastic rounding, which adds noise but no bias. Running statistics and small tensors stay
        precise. All members must pass the same.

        Raises InvalidTree if the pytree differs from the others', or has a number that is not finite. Raises
        TooFewMembers if the others have left, or a member without consent skips the call. A sum that a crash interrupts
        is made again by the same members; it raises SumLost if one of them is left out. Do not pass the same values
        again then: the difference between two sums could show one member's.
        """
        return await self._call(_mean_call(tree, weight, name, bits))

    async def sum[TreeT](self, tree: TreeT, *, name: str = "") -> TreeT:
        """The sum over the members that take part in this step. Integers are exact. See `average`.

        The pytree may be or hold a `Metric` or `MetricCollection` of torchmetrics. The result then has a new one, whose
        `compute` gives the score on the rows of all members and their ranks. Its states get no curves. Raises
        InvalidTree for a metric with a state that is not a sum.
        """
        return await self._call(TreeCall("sum", tree, 1, name))

    async def _call[TreeT](self, asked: TreeCall[TreeT]) -> TreeT:
        """Check the arguments of a call, and make it."""
        entry = self._open_entry()
        weight = checked_weight(asked.weight)
        name = checked_name("name", asked.name)
        bits = entry.checked_bits(asked.bits)
        lacks_weight = asked.lacks_weight and entry.needs_weights
        asked = asked.with_metric_states(entry.rank_count)
        return await entry.call(asked._replace(weight=weight, name=name, bits=bits, lacks_weight=lacks_weight))

    # -- what a member knows -----------------------------------------------------------------------------------------

    @property
    def node(self) -> Node:
        """This member's node. Its `id` stands for it in `members`, and its `events` tell what the group does.

        On a node of your own, a named run or a topology gets a second node, with the same id and its own links.
        """
        return self._entered().node

    @property
    def index(self) -> int:
        """This host's number in the run, from 0. No other member has it, and it never changes.

        The first hosts have their places in `peers`. A later one gets the index of the host that it replaces, or a new
        one. Raises ConfigError if this host has been replaced, or cannot tell which of the listed hosts it is.
        """
        return self._entered().index

    @property
    def size(self) -> int:
        """The number of indexes in the run, at first that of the hosts in `peers`. It can grow, but never shrinks."""
        return self._entered().size

    @property
    def members(self) -> tuple[str, ...]:
        """The ids of this member and of those that are linked with it, in the order in which they were admitted."""
        return self._entered().members

    @property
    def neighbours(self) -> list[Peer]:
        """The linked nodes next to this one: all other members among peers, its neighbours in gossip, or the server."""
        return self._entered().neighbours

    @property
    def leader(self) -> str | None:
        """The id of the member that coordinates the steps; None during an election."""
        return self._entered().leader

    @property
    def is_leader(self) -> bool:
        """Whether this member coordinates the steps."""
        return self.leader == self.node.id

    @property
    def step(self) -> int:
        """The number of the group's sums and means, up to the result of this member's last call."""
        return self._entered().step

    @property
    def contributors(self) -> tuple[str, ...]:
        """The ids of the members whose values are in the result of this member's last call."""
        return self._entered().contributors

    @property
    def counted(self) -> bool:
        """Whether the result of this member's last call has the value of that call."""
        return self._entered().counted

    @property
    def latest(self) -> Any:
        """A new copy of the result of this member's last call; None before the first."""
        return None if self._entry is None else self._entry.latest

    @property
    def history(self) -> list[PooledNumber]:
        """The single numbers in the results that this member has got in this run, oldest first, also before a restart.

        Each is a new dict with `name`, `value`, `round`, `loop`, `step`, and the names of the members in `counted`.
        `round` is `round.number + 1`; it and `loop` are None outside of rounds. Each round's mean has the name
        "round.average", and the number of its members as its value. A number also has `changed_model` if a site had
        changed its shared weights after the loop, so that it does not describe the run's model.

        A member lacks the rounds that it has missed. So if the history decides when to stop, call `finish`.
        """
        return [] if self._entry is None else self._entry.history

    def invitation(self) -> str:
        """A line with which another host joins, as its `network_key`. It holds the key, so send it in a safe way."""
        return self._open_entry().invitation()

    # -- life --------------------------------------------------------------------------------------------------------

    async def serve(self) -> None:
        """Be the server of a star or a hierarchy until the run has ended, instead of entering the group as a site.

        Give it the `topology`, `sites`, `masked` and `run` of the sites, and `listen` or a node of your own. With
        `peers`, it is an edge server below that server. Raises CourseError if all sites leave before the last round.
        """
        is_trial = simulated_host() is not None or Launched.here() is not None
        require(not is_trial, "`simulate` and `launch` start the server themselves; call `serve` only on its host")
        options = placed(self._options)
        require(options.has_course, 'peers have no server; give this Group the topology of its sites, such as "star"')
        require(not options.may_be_left_out, "a server cannot consent for its sites; give may_be_left_out to each site")
        from p2pfl.script.course_backend.serving.own_server import serve  # noqa: PLC0415 - loads torch

        serving = asyncio.create_task(serve(options))
        await outlast_cancellations(serving, hurry=serving.cancel)

    async def __aenter__(self) -> Self:
        if self._entry is not None:
            raise UserError("a group can be entered only once; create a new Group for each start")
        entry = await _entry_for(self._options)
        self._entry = entry
        node = self._options.node
        try:
            await entry.open()
            # A web application accepts no link until its start is over. If that start enters the group, a wait for
            # the others would hold it up, so the first call waits instead.
            is_port_pending = node is not None and node.is_port_pending
            if self._waits and not is_port_pending:
                await entry.ready()
        except BaseException as error:
            # Python calls no `__aexit__` after a failed entry, so whatever was opened is closed here.
            self._entry = None
            await entry.close(type(error))
            raise
        self._is_open = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # A forked child may run out of the `with` too. The member goes on in the parent, so the child closes nothing.
        if self._entered().is_forked:
            abandon(self)
            return
        self._is_open = False
        if self._noise is not None:
            self._noise.budget.leave_run()  # the script may train on, and no call will charge those steps
        await self._entered().close(kind)

    def __enter__(self) -> BlockingGroup:
        if self._options.node is not None:
            raise UserError("a node of your own runs in your event loop; enter its group with `async with`")
        # The node gets a thread of its own, so that it answers its peers while the script trains.
        host = simulated_host()
        thread = LoopThread() if host is None else host.thread()
        try:
            thread.run(self.__aenter__)
        except BaseException:
            thread.stop()
            raise
        self._thread = thread
        return BlockingGroup(self, thread)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # A forked child has no copy of the node's thread, so it cannot leave this check to `__aexit__`.
        if self._entered().is_forked:
            abandon(self)
            return
        try:
            self._thread.run(lambda: self.__aexit__(kind, error, trace))
        finally:
            self._thread.stop()

    def _entered(self) -> GroupStay:
        """The stay, also after it has ended."""
        if self._entry is None:
            raise UserError("the group has not been entered; use it within `with Group(...) as group:`")
        return self._entry

    def _open_entry(self) -> GroupStay:
        """The stay, while it can make calls."""
        entry = self._entered()
        if not self._is_open:
            raise UserError("the group has been left; call it within `with Group(...) as group:`")
        return entry

    def __repr__(self) -> str:
        if not self._is_open:
            return "<Group, not entered>"
        return f"<Group of {len(self.members)} sites at step {self.step}>"


def _mean_call[TreeT](tree: TreeT, weight: float | None, name: str, bits: int) -> TreeCall[TreeT]:
    if weight is None:
        return TreeCall("average", tree, 1, name, bits, lacks_weight=True)
    return TreeCall("average", tree, weight, name, bits)


def _checked_sites(sites: int | None) -> int:
    is_valid = sites is None or (isinstance(sites, int) and sites >= 1)
    require(is_valid, f"sites is {sites!r:.100}; give the number of sites that train, and their addresses in peers")
    return sites or 0


def _checked_roles(roles: Sequence[object]) -> tuple[object, ...]:
    if not isinstance(roles, list | tuple) or any(isinstance(role, type) for role in roles):
        raise ConfigError(f"roles is {roles!r:.100}; give a list of objects, as in roles=[MyRole()]")
    return tuple(roles)


async def _entry_for(options: GroupOptions) -> GroupStay:
    """Choose the stay for the place in which the script runs: a simulation, a course or peers, and one rank or more."""
    require_main_guard()
    # A simulation comes first, since it replaces the addresses, keys and folder, and must touch none of the real ones.
    host = simulated_host()
    if host is not None:
        return host.entry(options)
    options = placed(options)  # a command or a variable may name a course, so this precedes the choice
    entry = _course_entry(options) if options.has_course else _peer_entry(options)
    # A group on a node of the user's own belongs to that process alone, even within a job of several ranks.
    if options.node is None and has_other_ranks():
        from p2pfl.script.ranks.entry import RankEntry, ranks_of  # noqa: PLC0415 - most members are one process

        ranks = await ranks_of(options)
        if ranks is not None:
            return RankEntry(options, ranks, entry)
    return entry


def _peer_entry(options: GroupOptions) -> ProcessEntry[Any]:
    from p2pfl.script.peer_backend.entry import GroupEntry  # noqa: PLC0415 - a site with a server needs no votes

    return GroupEntry(options)


def _course_entry(options: GroupOptions) -> ProcessEntry[Any]:
    """The stay with a server or in gossip."""
    with worded_for(options.wording):
        from p2pfl.script.course_backend.site.entry import CourseEntry  # noqa: PLC0415 - peers run without torch

        return CourseEntry(options)


class BlockingGroup:
    """The group in a plain `with`. It has the calls and properties of `Group`, and needs no `await`."""

    def __init__(self, group: Group, thread: GroupThread) -> None:
        self._group = group
        self._thread = thread

    def rounds[TreeT](  # noqa: PLR0913 - options, each given by its name
        self,
        model: TreeT,
        count: int | None = None,
        *,
        momentum: float = 0,
        bits: int = 32,
        overlap: bool = False,
        local: object = None,
        outliers: Outliers = "warn",
        noise: NoisyTraining | None = None,
    ) -> BlockingRounds[TreeT]:
        rounds = self._group.rounds(
            model, count, momentum=momentum, bits=bits, overlap=overlap, local=local, outliers=outliers, noise=noise
        )
        return BlockingRounds(rounds, self._thread)

    def ready(self) -> None:
        self._thread.run(self._group.ready)

    def finish(self) -> None:
        self._thread.run(self._group.finish)

    def start_from[TreeT](self, tree: TreeT, *, name: str = "") -> TreeT:
        return self._call(TreeCall("start_from", tree, 1, name))

    def average[TreeT](self, tree: TreeT, weight: float | None = None, *, name: str = "", bits: int = 32) -> TreeT:
        return self._call(_mean_call(tree, weight, name, bits))

    def sum[TreeT](self, tree: TreeT, *, name: str = "") -> TreeT:
        return self._call(TreeCall("sum", tree, 1, name))

    def _call[TreeT](self, asked: TreeCall[TreeT]) -> TreeT:
        devices = ScriptDevices(lambda: (leaf for _, leaf in walk(asked.tree)[0]))
        return devices.between_waits(lambda: self._thread.run(lambda: self._group._call(asked)))

    @property
    def node(self) -> Node:
        """This member's node. It runs in another thread, so read only its `id` and `name`."""
        return self._group.node

    @property
    def index(self) -> int:
        return self._thread.call(lambda: self._group.index)

    @property
    def size(self) -> int:
        return self._group.size

    @property
    def step(self) -> int:
        return self._group.step

    @property
    def counted(self) -> bool:
        return self._group.counted

    @property
    def members(self) -> tuple[str, ...]:
        return self._thread.call(lambda: self._group.members)

    @property
    def neighbours(self) -> list[Peer]:
        return self._thread.call(lambda: self._group.neighbours)

    @property
    def leader(self) -> str | None:
        return self._thread.call(lambda: self._group.leader)

    @property
    def is_leader(self) -> bool:
        return self._thread.call(lambda: self._group.is_leader)

    @property
    def contributors(self) -> tuple[str, ...]:
        return self._group.contributors

    @property
    def latest(self) -> Any:
        return self._group.latest

    @property
    def history(self) -> list[PooledNumber]:
        return self._group.history

    def invitation(self) -> str:
        return self._thread.call(self._group.invitation)

    def __repr__(self) -> str:
        return self._thread.call(self._group.__repr__)
