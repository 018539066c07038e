"""Reads the invitations of earlier releases, which users have passed on and nobody can rewrite."""

from p2pfl.node.credentials.invitation import Invitation

__all__ = ["names_only_inviter"]


def names_only_inviter(invitation: Invitation) -> bool:
    """Whether it is a shared one from before format 4. Its inviter may be a manager, who must then name the author."""
    return not (invitation.personal or invitation.author or invitation.since)
