"""The building blocks of the report. Each takes plain text, and gives HTML."""

from collections.abc import Iterable, Mapping
from html import escape

__all__ = ["STYLE", "bullets", "facts", "figure", "paragraph", "section"]

STYLE = """
body { max-width: 820px; }
h1 { font-size: 30px; }
main > section { margin-top: 34px; }
main > section > h2 { font-size: 19px; padding-bottom: 4px; border-bottom: 1.5px solid var(--text); }
section > p, section > ul, dl { margin: 10px 0 0; }
section > ul { padding-left: 20px; }
dl { display: grid; grid-template-columns: 150px 1fr; gap: 5px 20px; }
dt { color: var(--dim); }
dd { margin: 0; }
.figures { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(320px, 100%), 1fr)); gap: 0 36px; }
section figure { margin-top: 22px; break-inside: avoid; }
section figure > svg { width: 100%; max-width: 400px; }
.wide { margin-top: 6px; }
th, td { white-space: normal; overflow-wrap: normal; }
@page { margin: 18mm; }
@media print {
  html { overflow: visible; }
  body { max-width: none; padding: 0; font-size: 10.5pt; }
  h2 { break-after: avoid; }
  tr, li { break-inside: avoid; }
  .wide { overflow: visible; font-size: 9pt; }
  .figures { grid-template-columns: 1fr 1fr; }
  section figure:has(tr:nth-child(16)) { break-inside: auto; }
}
"""


def section(title: str, parts: Iterable[str]) -> str:
    """A section of these blocks; empty if they all are."""
    body = "\n".join(filter(None, parts))
    return f"<section><h2>{escape(title)}</h2>\n{body}\n</section>\n" if body else ""


def paragraph(text: str) -> str:
    """A paragraph; empty without a text."""
    return f"<p>{escape(text)}</p>" if text else ""


def bullets(lines: Iterable[str]) -> str:
    """A list without repetitions; empty without lines."""
    items = "".join(f"<li>{escape(line)}</li>" for line in dict.fromkeys(lines))
    return f"<ul>{items}</ul>" if items else ""


def facts(values: Mapping[str, object]) -> str:
    """A list of named values, without the empty ones."""
    items = (f"<dt>{escape(name)}</dt><dd>{escape(str(value))}</dd>" for name, value in values.items() if value)
    return f"<dl>{''.join(items)}</dl>"


def figure(title: str, note: str, content: str) -> str:
    """A table or a picture with its title. `content` is HTML."""
    told = f'<p class="note">{escape(note)}</p>' if note else ""
    return f"<figure><h2>{escape(title)}</h2>{told}{content}</figure>"
