"""A hook of MkDocs. Pages link to files beside docs/, such as examples, so the site gets those too."""

import os
import re
from pathlib import Path

from mkdocs.structure.files import File

ROOT = Path(__file__).resolve().parents[2]
_LINK = re.compile(r"\[([^\]\n]*)\]\((?!https?:)([^)#\s]+)(#[^)\s]*)?\)")


def _place(file: Path) -> str:
    """The path of a file in the site. Browsers show a .txt, where they would download a .py."""
    if file.is_relative_to(ROOT / "docs"):
        return file.relative_to(ROOT / "docs").as_posix()
    return f"project/{file.relative_to(ROOT).as_posix()}" + ".txt" * (file.suffix in (".py", ".toml", ".yml", ""))


def on_files(files, config):
    pages = [Path(each.abs_src_path) for each in files.documentation_pages()]
    while pages:
        for _, target, _ in _LINK.findall((page := pages.pop()).read_text("utf-8")):
            file = (page.parent / target).resolve()
            if file.is_file() and files.get_file_from_path(_place(file)) is None:
                files.append(File.generated(config, _place(file), abs_src_path=str(file)))
                pages += [file] * (file.suffix == ".md")
    return files


def on_page_markdown(markdown, page, **_):
    def moved(link):
        if (file := (Path(page.file.abs_src_path).parent / link[2]).resolve()).is_dir():
            return link[1]
        return f"[{link[1]}]({os.path.relpath(_place(file), Path(page.file.src_uri).parent)}{link[3] or ''})"

    return _LINK.sub(moved, markdown)


def on_page_content(html, **_):
    """Comments name tests and generated tables. They are for those who write the pages."""
    return re.sub(r"<!--.*?-->", "", html, flags=re.DOTALL)
