"""Assembles the live page from the style sheets and scripts in this folder.

The page has no data in it, and gets all of them from the routes in `status.py`. The scripts are joined in the order of
`_SCRIPTS` and share one scope.
"""

from base64 import b64encode
from functools import cache
from hashlib import sha256
from importlib.resources import files

__all__ = ["common_style", "drawing_style", "page_html", "page_policy", "source_hash"]

_STYLES = ("layout.css", "pictures.css")
_SCRIPTS = (
    "dom.js", "words.js", "figure.js", "round.js", "round_large.js", "peers.js", "history.js", "pooled.js",
    "turnover.js", "privacy.js", "run.js", "compare.js", "main.js",
)  # fmt: skip


def page_html() -> str:
    """The whole page."""
    return f"""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="referrer" content="no-referrer">
<title>p2pfl</title>
<link rel="icon" href="data:,">
<style>{common_style()}{_joined(*_STYLES)}</style>
<body>
<noscript><p>This page needs JavaScript. In a terminal, <code>p2pfl status</code> shows the same.</p></noscript>
<div id="page"></div>
<p id="spoken" class="unseen" aria-live="polite"></p>
<script type="module">{_joined(*_SCRIPTS)}</script>
</body>
</html>
"""


def page_policy() -> str:
    """The Content-Security-Policy of the page. Only its own script runs, and it cannot turn a text into markup."""
    script, style = source_hash(_joined(*_SCRIPTS)), source_hash(common_style() + _joined(*_STYLES))
    return (
        f"default-src 'none'; script-src {script}; style-src {style}; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    )


def common_style() -> str:
    """The colours, type, tables and curves that the page shares with the static report."""
    return _joined("common.css") + drawing_style()


def drawing_style() -> str:
    """The style sheet of the pictures, without colours."""
    return _joined("drawings.css")


@cache
def _joined(*names: str) -> str:
    return "\n".join(files(__name__).joinpath(name).read_text(encoding="utf-8") for name in names)


def source_hash(text: str) -> str:
    """The name of an inline script or style in a Content-Security-Policy."""
    return f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'"
