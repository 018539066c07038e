"""Writes the tables of all pages, the stub of the keywords, and the stored pages of --help."""

from tests.reference.fields import ROOT
from tests.reference.first_pages import first_pages
from tests.reference.keywords import STUB, stub
from tests.reference.pages import written

if __name__ == "__main__":
    for page in sorted((ROOT / "docs").rglob("*.md")):
        text = page.read_text(encoding="utf-8")
        if (new := written(text)) != text:
            page.write_text(new, encoding="utf-8")
            print(f"updated {page.relative_to(ROOT)}")
    STUB.write_text(stub(), encoding="utf-8")
    for file, text in first_pages().items():
        file.write_text(text, encoding="utf-8")
