"""The command `p2pfl init`, which writes a course file that fits the user's data."""

import sys
from pathlib import Path

from p2pfl.cli.init_advice import advice, own_code
from p2pfl.cli.init_file import file_text
from p2pfl.cli.init_fitting import fitting, with_sizes
from p2pfl.cli.init_options import InitOptions, read_options
from p2pfl.cli.init_proposals import proposals
from p2pfl.cli.main import loading
from p2pfl.course.policy.policy_file import policy_template
from p2pfl.errors import require
from p2pfl.privacy.policy_reader import POLICY

__all__ = ["init_command"]


def init_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    with loading():  # the algorithm, for its settings
        options = read_options(arguments)
    if options.policy:
        alone = options == InitOptions(options.folder, policy=True)
        require(alone, "--policy writes no course; give the other options to a second p2pfl init")
        return _write_policy(options.folder)
    file = options.folder / "course.toml"
    require(not file.exists(), f"{file} exists already; edit it, or name another folder")
    if options.folder.resolve() != Path.cwd():
        for option, code in own_code(options).items():
            beside = f"--{option} is {code}, a file beside the course; run p2pfl init in its folder"
            require(not code.startswith(("./", "../")), beside)
    with loading():  # the algorithm
        settings = proposals(options)
    settings, setup, notes = fitting(settings, options)
    settings = with_sizes(settings, setup, options)
    options.folder.mkdir(parents=True, exist_ok=True)
    file.write_text(file_text(settings, options.folder), encoding="utf-8")
    sys.stdout.write(advice(options, settings, setup, notes))
    return 0


def _write_policy(folder: Path) -> int:
    file = folder / POLICY
    require(not file.exists(), f"{file} exists already; edit it, or name another folder")
    folder.mkdir(parents=True, exist_ok=True)
    file.write_text(policy_template(), encoding="utf-8")
    check = "p2pfl join INVITATION --data FILE --dry-run"
    sys.stdout.write(f"{file} is written. It requires a masked sum. Edit it, then check a course:\n\n    {check}\n")
    return 0
