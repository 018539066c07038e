"""Stops a worker process that runs its parent's script again, because the script has no main guard."""

import sys

from p2pfl.errors import UserError

__all__ = ["require_main_guard"]


def require_main_guard() -> None:
    """Raise UserError while a new child of `multiprocessing` imports the script. Its target may use p2pfl freely.

    The child would otherwise act as its parent's site, and blame the folder, the port or the simulation.
    """
    process = sys.modules.get("multiprocessing.process")  # each such child has loaded it
    # Python reads the same flag for its own error about the guard. There is no public one.
    if process is not None and getattr(process.current_process(), "_inheriting", False):
        raise UserError(
            "a worker process, such as a DataLoader's, imports this script and would start the site again; move the "
            'script\'s work into a function main, and call it under `if __name__ == "__main__":`'
        )
