"""The first pages of --help that the package stores."""

import io
import os
from contextlib import redirect_stdout, suppress
from pathlib import Path
from unittest.mock import patch

from p2pfl.app.commands import main


def first_pages() -> dict[Path, str]:
    """The text of each file, made from the options of its command."""
    pages = {}
    for name, file in main.STORED_HELP.items():
        with redirect_stdout(io.StringIO()) as page, patch.dict(os.environ, COLUMNS="80"), suppress(SystemExit):
            main._called(main.COMMANDS[name], ["--help"])
        pages[Path(main.__file__).with_name(file)] = page.getvalue()
    return pages
