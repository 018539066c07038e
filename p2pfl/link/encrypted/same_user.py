"""Proves that two nodes belong to one user of a computer, by a key in a file that only this user can read.

Any user can connect to a port on loopback, or open one. So a node that trusts every peer there needs this proof.
"""

import hmac
import os
import tempfile
from pathlib import Path

from p2pfl.crypto.identity import NetworkKey
from p2pfl.crypto.keyfile import POSIX
from p2pfl.errors import IdentityError, UntrustedPeer

__all__ = ["UserKey"]

_CURE = "make a key with `p2pfl key network.key`, and give it to all nodes as --network-key or network_key="
_SHARED_FOLDER = Path("/tmp")


class UserKey:
    """The key of this process's user. It is read for each proof, since the system may clear its folder."""

    def proof(self, peer_id: str) -> str:
        """The proof of the node with this id, which serves no other node. Raises UntrustedPeer without a key."""
        try:
            secret = self._read().secret
        except (OSError, IdentityError) as error:
            cause = error.problem if isinstance(error, IdentityError) else error
            raise UntrustedPeer(f"this node cannot prove its user to others ({cause}); {_CURE}") from error
        return hmac.digest(secret, peer_id.encode(), "sha256")[:16].hex()

    def check(self, peer_id: str, shown: object) -> None:
        """Raise UntrustedPeer unless a peer, whose id is proven, has shown its proof."""
        if not hmac.compare_digest(self.proof(peer_id).encode(), str(shown).encode()):
            raise UntrustedPeer(
                "the other node belongs to another user, container or computer, and nodes without a key link only "
                f"to those of their own user; {_CURE}"
            )

    def _read(self) -> NetworkKey:
        """Make the key if there is none. Windows has a temporary folder for each user."""
        # HOME may be missing or read-only. Both it and TMPDIR may differ between two processes of one user.
        is_usable = POSIX and os.access(_SHARED_FOLDER, os.W_OK)
        folder = _SHARED_FOLDER if is_usable else Path(tempfile.gettempdir())
        user = os.geteuid() if POSIX else 0
        file = folder / f"p2pfl-user-{user}.key"
        if not os.path.lexists(file):
            try:
                NetworkKey.generate().save(file)
            except IdentityError:
                if not file.exists():  # else another process has been faster
                    raise
        if POSIX and file.lstat().st_uid != user:  # all users can write to the folder
            raise IdentityError(f"{file} belongs to another user")
        return NetworkKey.load(file)
