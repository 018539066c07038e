"""The invitations and removals that one node knows, and what follows from them. It has no I/O and no clock.

The result depends only on the set of statements, not on their order, so all nodes that have the same set agree:

- The author and the managers that the course names may invite and remove.
- Nobody can remove the author, and only the author can remove a manager. A former manager's statements are void.
- Removing a manager voids its invitations, except those that the author has adopted.
- An invitation that two identities have used is void for both.

There is one exception, because a signature does not show when it was made. A node that has witnessed a removal while
its signer was a manager holds on to it, until the author signs a later statement about the site.
"""

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import replace

import msgspec

from p2pfl.crypto.signing import Signer
from p2pfl.node.credentials.records import Verify
from p2pfl.node.credentials.statements import Admission, Removal, Voucher

__all__ = ["AccessList", "Entry"]

Entry = Removal | Admission
_PROOF_OF_TWO = 2  # further uses of one invitation are not kept, because its owner can make any number
_TOP_NUMBER = 1 << 61  # higher numbers of other signers count as this one, so that the author can always exceed them


class AccessList:
    """The valid statements of one network. `scope` names it; `shared`: the key id of its shared invitation, if any."""

    def __init__(self, verify: Verify, scope: str = "", shared: str = "") -> None:
        self.scope, self.shared, self._verify = scope, shared, verify
        self.author = ""
        """Empty until the node knows a course."""
        self.managers: frozenset[str] = frozenset()
        """The ids that the course lets invite and remove, with the author."""
        self.in_office: frozenset[str] = frozenset()
        """The managers that the author has not removed."""
        self.adopted: frozenset[str] = frozenset()
        """The keys of the invitations that outlast the removal of their inviter. It counts from the next `appoint`."""
        self.held: list[Removal] = []
        """The removals by former managers that are in force at this node."""
        self.barred: dict[str, str] = {}
        """The ids that get nothing, each with the reason."""
        self._witnessed: set[Removal] = set()
        self._has_personal = False  # whether this network has ever had a personal invitation
        self._removals: dict[tuple[str, str, str], Removal] = {}
        self._uses: dict[Voucher, dict[str, Admission]] = {}
        self._against: dict[str, Removal] = {}  # the removals in force, by peer id and by key id

    def appoint(self, author: str, managers: Iterable[str] = ()) -> None:
        """Set the ids whose statements count, and forget the invitations of all others."""
        self.author, self.managers = author, frozenset({author, *managers})
        self._uses = {voucher: uses for voucher, uses in self._uses.items() if voucher.inviter in self.managers}
        self._conclude()

    def add(self, entries: Iterable[Entry]) -> list[Entry]:
        """Keep the statements that are new and signed by a manager. Gives those."""
        signed = (each for each in entries if self._counts(each))
        new = [each for each in signed if (self._remove(each) if isinstance(each, Removal) else self._admit(each))]
        if new:
            self._conclude()
        return list(filter(self._counts, new))  # one of them may have removed the signer of another

    def witness(self, entries: Iterable[Entry]) -> None:
        """Keep statements that this node has accepted, now or in an earlier run, whoever the managers are by now."""
        for each in entries:
            if isinstance(each, Removal):
                self._remove(each)
                self._witnessed.add(each)
            else:
                self._admit(each)
                self._has_personal = True
        self._conclude()

    def _counts(self, entry: Entry) -> bool:
        return entry.remover in self.in_office if isinstance(entry, Removal) else entry.voucher.inviter in self.managers

    def _remove(self, removal: Removal) -> bool:
        key = removal.remover, removal.peer, removal.key
        known = self._removals.get(key)
        outdated = known is not None and (removal.number, known.undone) <= (known.number, removal.undone)
        if outdated or not removal.is_genuine(self._verify, self.scope):
            return False
        self._removals[key] = removal
        self._has_personal |= bool(removal.key)
        return True

    def _admit(self, admission: Admission) -> bool:
        voucher, uses = admission.voucher, self._uses.get(admission.voucher)
        if uses is None:
            if voucher.inviter not in self.managers or not voucher.is_genuine(self._verify, self.scope):
                return False
        elif not admission.holder or admission.holder in uses or len(uses) == _PROOF_OF_TWO:
            return False
        if admission.holder and not admission.is_bound(self._verify):
            return False
        self._uses.setdefault(voucher, {}).update({admission.holder: admission} if admission.holder else {})
        self._has_personal = True
        return True

    def _conclude(self) -> None:
        standing = [each for each in self._removals.values() if not each.undone]
        ousted = {each.peer for each in standing if each.remover == self.author} - {self.author}
        self.in_office = self.managers - ousted
        former = (each for each in standing if each.remover not in self.in_office and each in self._witnessed)
        self.held = self.unsettled(each for each in former if each.peer not in self.managers)
        valid = [*self.held, *filter(self._counts, standing)]
        self._against = {target: each for each in valid for target in (each.peer, each.key) if target}
        self._against = {
            target: each for target, each in self._against.items() if target not in self.managers or target in ousted
        }
        barred: dict[str, str] = {}
        for voucher, uses in self._uses.items():
            barred |= dict.fromkeys(uses, why) if (why := self.why_void(voucher)) else {}
        spared = {holder for voucher, uses in self._uses.items() if not self.why_void(voucher) for holder in uses}
        self.barred = {peer: why for peer, why in barred.items() if peer not in spared | self.managers}
        self.barred |= {each.peer: _removed_by(each) for target, each in self._against.items() if target == each.peer}

    def why_void(self, voucher: Voucher) -> str:
        """The reason why an invitation admits nobody any more; empty if there is none."""
        if voucher.inviter in self._against and voucher.key not in self.adopted:
            return f"its inviter {voucher.inviter[:10]} was removed"
        if (removal := self._against.get(voucher.key)) is not None:
            return _removed_by(removal)
        return "two identities have used its invitation" if len(self._uses.get(voucher, ())) > 1 else ""

    def why_refused(self, peer: str, shown: Admission | None, now: float | None) -> str:
        """The reason why a peer that has `shown` this may not be linked; empty if it may.

        `now`: the Unix time. None: an expiry does not count, because the peer may have joined long before this node.
        """
        if peer in self._against:
            return _removed_by(self._against[peer])
        if peer in self.managers:
            return ""
        if shown is None or not shown.is_bound(self._verify):
            return "it shows no invitation, and this network has personal ones" if self._has_personal else ""
        voucher = shown.voucher
        if voucher == Voucher(self.shared):
            return self.barred.get(peer, "")
        if voucher.inviter not in self.managers or not voucher.is_genuine(self._verify, self.scope):
            return "its invitation is not from the course's author, nor from a node in topology.managers"
        uses = self._uses.get(voucher, {})
        if (why := self.why_void(voucher)) or peer in uses:
            return why
        if uses:
            return f"another identity has used the invitation for {voucher.name}"
        late = now is not None and 0 < voucher.expires < now
        return f"the invitation for {voucher.name} has expired" if late else ""

    def may_remove(self, remover: str, peer: str) -> bool:
        """Whether a removal of `peer` by `remover` would count."""
        allowed = remover in self.managers and remover not in self.barred
        return allowed and peer != self.author and (peer not in self.managers or remover == self.author)

    def unsettled(self, removals: Iterable[Removal]) -> list[Removal]:
        """Those of these statements after which the author has signed none about the same site."""
        last = {each.site: each.number for each in _in_order(self.removals) if each.remover == self.author}
        return [each for each in removals if last.get(each.site, -1) <= min(each.number, _TOP_NUMBER)]

    def signed(self, drafts: Iterable[Removal], signer: Signer, now: float) -> list[Removal]:
        """These statements as the signer's own. Their numbers exceed all about the same site, whatever the clocks."""
        own, found = signer.peer_id, []
        for draft in {(each.peer, each.key): each for each in _in_order(drafts)}.values():
            known = (each for each in (draft, *self._removals.values()) if each.site == draft.site)
            last = max(each.number if each.remover == own else min(each.number, _TOP_NUMBER) for each in known)
            found.append(replace(draft, remover=own, number=max(int(now), last + 1)).signed(signer, self.scope))
        return found

    @property
    def removals(self) -> list[Removal]:
        """The last statement of each present or former manager about each site, also those that take a removal back."""
        return list(self._removals.values())

    @property
    def invitations(self) -> dict[Voucher, tuple[str, ...]]:
        """The personal invitations, each with the ids that have used it."""
        return {voucher: tuple(uses) for voucher, uses in self._uses.items()}

    def about(self, peer: str) -> list[Entry]:
        """The statements that prove to a barred peer that it is barred."""
        vouchers = [voucher for voucher, uses in self._uses.items() if peer in uses]
        targets = (peer, *(target for voucher in vouchers for target in (voucher.key, voucher.inviter)))
        removals = dict.fromkeys(self._against[target] for target in targets if target in self._against)
        return [*removals, *(use for voucher in vouchers for use in self._uses[voucher].values())]

    def __iter__(self) -> Iterator[Entry]:
        yield from filter(self._counts, self._removals.values())
        for voucher, uses in self._uses.items():
            yield from uses.values() or (Admission(voucher),)

    def __bool__(self) -> bool:
        return bool(self._removals or self._uses)

    @property
    def digest(self) -> str:
        """A hash of all statements. Two nodes with the same one need not exchange them."""
        return hashlib.blake2b(b"\n".join(sorted(map(msgspec.json.encode, self))), digest_size=16).hexdigest()


def _in_order(removals: Iterable[Removal]) -> list[Removal]:
    return sorted(removals, key=lambda each: each.number)


def _removed_by(removal: Removal) -> str:
    if removal.listed:
        return f"it is no longer trusted: {removal.remover[:10]} has taken it off its allow list"
    return f"it was removed by {removal.remover[:10]}"
