"""Writes the results of an audit as one self-contained HTML page, with true examples beside recovered ones."""

import base64
import struct
import zlib
from collections.abc import Sequence
from html import escape
from typing import TYPE_CHECKING

from p2pfl.course.audit.protection import AuditedProtection
from p2pfl.course.audit.results import AttackResult, Likenesses
from p2pfl.course.status.html_page import document, grid

if TYPE_CHECKING:
    from torch import Tensor

    from p2pfl.data.dataset import Dataset

__all__ = ["audit_page", "headline"]

_COLUMNS = 40  # of a table that are shown
_STYLE = """
section { margin-top: 36px; }
section h2 { font-size: 19px; }
.succeeded h2 span { color: var(--urgent); }
.pairs { display: flex; flex-wrap: wrap; gap: 16px 28px; margin-top: 12px; }
.pairs img { width: 96px; margin-right: 4px; image-rendering: pixelated; border: 1px solid var(--rule); }
"""


def headline(results: Sequence[AttackResult], protection: AuditedProtection) -> str:
    """One sentence on all results."""
    tried = [each.outcome for each in results if each.score is not None]
    found = f"{tried.count('succeeded')} of {len(tried)} attacks succeeded" if tried else "no attack could be tried"
    return f"{protection.name}, {found}"


def audit_page(
    title: str, about: str, results: Sequence[AttackResult], dataset: Dataset | None, protection: AuditedProtection
) -> str:
    """Make the whole file. `about`: the sentence on who has received what; `dataset`: None if nothing is trained."""
    sections = []
    for each in results:
        kind = ' class="succeeded"' if each.outcome == "succeeded" else ""
        shown = ""
        if each.pairs is not None and dataset is not None:
            shown = (_images if each.pairs.true.dim() == 4 else _rows)(each.pairs, dataset)
        shown += "".join(f'<p class="note">{escape(row)}</p>' for row in each.rows)
        sections.append(
            f"<section{kind}><h2>{escape(each.attack.capitalize())} <span>{each.outcome}</span></h2>"
            f"<p>{escape(each.sentence[0].upper() + each.sentence[1:])}.</p>{shown}</section>"
        )
    footnote = "This page shows true training examples. Keep it as secret as the data."
    top = (about, headline(results, protection), protection.caveat)
    return document(title, top, "\n".join(sections), footnote, _STYLE)


def _images(pairs: Likenesses, dataset: Dataset) -> str:
    low, high = float(pairs.true.min()), float(pairs.true.max())
    figures = "".join(
        f'<figure><img alt="true" src="{_png(true, low, high)}"><img alt="found" src="{_png(found, low, high)}">'
        f'<figcaption class="note">{escape(caption)}</figcaption></figure>'
        for true, found, caption in zip(*pairs, strict=True)
    )
    return f'<p class="note">Left: the truth. Right: the attack\'s result.</p><div class="pairs">{figures}</div>'


def _png(image: Tensor, low: float, high: float) -> str:
    """An image (channels, height, width) as a data address. Without three channels, their mean is shown in grey."""
    colours = image if len(image) == 3 else image.mean(0, keepdim=True).expand(3, -1, -1)
    pixels = ((colours - low) / (high - low or 1)).clamp(0, 1).mul(255).round().byte().permute(1, 2, 0)
    lines = b"".join(b"\0" + line.numpy().tobytes() for line in pixels)
    header = struct.pack(">IIBBBBB", pixels.shape[1], pixels.shape[0], 8, 2, 0, 0, 0)
    chunks = (b"IHDR" + header, b"IDAT" + zlib.compress(lines), b"IEND")
    body = b"".join(struct.pack(">I", len(each) - 4) + each + struct.pack(">I", zlib.crc32(each)) for each in chunks)
    return "data:image/png;base64," + base64.b64encode(b"\x89PNG\r\n\x1a\n" + body).decode()


def _rows(pairs: Likenesses, dataset: Dataset) -> str:
    names = (dataset.features or [str(at) for at in range(pairs.true[0].numel())])[:_COLUMNS]
    rows = [
        [kind, *(f"{round(value, 2) + 0:g}" for value in _unscaled(row, dataset)[:_COLUMNS].tolist())]
        for true, found, caption in zip(*pairs, strict=True)
        for kind, row in (("true", true), (f"attack: {caption}", found))
    ]
    return grid(("", *names), rows)


def _unscaled(row: Tensor, dataset: Dataset) -> Tensor:
    """The features of a row in the units in which they were read."""
    row = row.flatten().double()
    for scaling in filter(None, (dataset.standardised, dataset.scaling)):
        row = row * row.new_tensor(scaling.divisors) + row.new_tensor(scaling.means)
    return row
