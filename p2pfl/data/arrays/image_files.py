"""Finds the images of a folder, their classes and their parts, and keeps account of all that is left out."""

import re
import unicodedata
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from p2pfl.data.names import listed
from p2pfl.errors import ConfigError, require

__all__ = ["FolderWalk", "ImageFile", "class_of", "find_parts", "is_image", "is_part", "part_name", "sub_folders"]

_SUFFIXES = {".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".bmp", ".gif", ".webp", ".tif", ".tiff"}
_SUFFIXES |= {".pgm", ".ppm", ".pnm", ".pbm", ".jp2", ".avif", ".tga"}
_UNREAD = {".heic", ".heif", ".dcm", ".nii", ".nef", ".cr2", ".cr3", ".arw", ".dng"}  # images that Pillow cannot read
_TRAIN = ("train", "training")
_TEST = ("test", "testing", "val", "valid", "validation")


class ImageFile(NamedTuple):
    """An image in the folder of a class."""

    path: Path
    label: str
    below: tuple[str, ...]
    """The folders between that of the class and the file, and then the file's name."""


def find_parts(folder: Path, labels: Collection[str] = (), levels: int = 0) -> tuple[Path, Path | None]:
    """The training and the test part of an image folder, if it has a sub-folder for each; else the folder itself.

    If a folder holds nothing but one folder of folders, it is one level too high, and the inner one is used. That is
    not so if `labels` has its name as a class, or if it has no more than the `levels` of folders that a class has.
    """
    folders = sub_folders(folder)
    by_name = {part_name(entry.name): entry for entry in folders} | {entry.name: entry for entry in folders}
    train = next((by_name[name] for name in _TRAIN if name in by_name), None)
    test = next((by_name[name] for name in _TEST if name in by_name), None)
    if train is not None and test is not None:
        return train, test
    if len(folders) != 1 or class_of(folders[0]) in labels or not _has_levels(folders[0], levels + 1):
        return folder, None
    if any(map(is_image, folders[0].iterdir())) or folder.resolve().is_relative_to(folders[0].resolve()):
        return folder, None
    return find_parts(folders[0], labels, levels)


def _has_levels(folder: Path, levels: int) -> bool:
    """Whether the first sub-folder, its first one and so on go this deep."""
    for _ in range(levels):
        if not (inner := sub_folders(folder)):
            return False
        folder = inner[0]
    return True


def part_name(name: str) -> str:
    """The name of a part without endings: `train` for `Train`, `train_data` and `Train Set`."""
    return re.sub(r"[\W_]*(set|data|images)$", "", name.lower())


def is_part(folder: Path) -> bool:
    """Whether a folder is named like the training or the test part."""
    return part_name(folder.name) in (*_TRAIN, *_TEST)


def sub_folders(folder: Path) -> list[Path]:
    """The sub-folders in order, without those that operating systems and editors create."""
    return [entry for entry in _entries(folder) if entry.is_dir() and not _is_hidden(entry)]


def _entries(folder: Path) -> list[Path]:
    try:
        return sorted(folder.iterdir(), key=lambda entry: entry.name)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be listed ({error.strerror}); allow reading it, or remove it") from error


def _is_hidden(path: Path) -> bool:
    return path.name.startswith((".", "__MACOSX", "@eaDir"))


def class_of(folder: Path) -> str:
    """The name of the class that a folder holds."""
    return unicodedata.normalize("NFC", folder.name)  # macOS may write é as two characters


def is_image(path: Path) -> bool:
    """Whether a file is an image, by its name. Raises ConfigError for an image in a format that cannot be read."""
    suffix = path.suffix.lower()
    if _is_hidden(path) or not path.is_file():
        return False
    require(
        suffix not in _UNREAD, f"{path} is in an image format that is not supported; convert it to .png, or remove it"
    )
    return suffix in _SUFFIXES


class FolderWalk:
    """Lists the images below `root` in the order of torchvision's `ImageFolder`, and notes what it passes over.

    The note has no name from within the folder of a class, because that may be the name of a person.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._beside: dict[str, list[str]] = {}  # for each place outside the classes, the entries there
        self._left: dict[str, list[str]] = {}  # for each kind of entry within them, a description of each one

    def classes(self, part: Path) -> list[Path]:
        """The folders of the classes in a part."""
        folders, real = [], part.resolve()
        for entry in _entries(part):
            if _is_hidden(entry) or not entry.is_dir():
                self._leave_beside("the folders of the classes", entry)
            elif real.is_relative_to(entry.resolve()):
                self._leave_beside("the folders of the classes, as a link that leads back", entry)
            else:
                folders.append(entry)
        return folders

    def pass_over(self, parts: Collection[Path]) -> None:
        """Note all that lies beside these parts, or beside the folders above them."""
        used = {folder for part in parts for folder in (part, *part.parents) if folder.is_relative_to(self._root)}
        for folder in sorted(used - {*parts}):
            for entry in _entries(folder):
                if entry not in used:
                    self._leave_beside(" and ".join(map(self._name, parts)), entry)

    def labelled(self, classes: Iterable[Path]) -> Iterator[ImageFile]:
        """The images in the folders of these classes."""
        for folder in sorted(classes, key=class_of):
            label, depth = class_of(folder), len(folder.parts)
            for path in self.images(folder):
                yield ImageFile(path, label, path.parts[depth:])

    def images(self, top: Path) -> list[Path]:
        """The images in a folder, at any depth. Links are followed, but no folder is read twice."""
        found: list[Path] = []
        within = (self._root.resolve(), top.parent.resolve() / top.name, top.resolve())
        seen, waiting = set(), [top]
        while waiting:
            folder = waiting.pop()
            real = folder.resolve()
            if real in seen or (folder != top and any(each.is_relative_to(real) for each in within)):
                self._leave("links to folders that are read already, in", self._name(top))
                continue
            seen.add(real)
            for entry in _entries(folder):
                if _is_hidden(entry):
                    self._leave("hidden files and folders, in", self._name(top))
                elif entry.is_dir() and entry.is_symlink():
                    waiting.insert(0, entry)  # last, so that a folder is read under its own name
                elif entry.is_dir():
                    waiting.append(entry)
                elif is_image(entry):
                    found.append(entry)
                elif entry.exists():
                    self._leave("files that are no images, ending in", _ending(entry))
                else:
                    self._leave("broken links, in", self._name(top))
        return sorted(found, key=lambda path: (str(path.parent), path.name))

    def notes(self) -> list[str]:
        """One note on all that was left out, if anything was."""
        kinds = [f"{listed(names)} beside {place}" for place, names in self._beside.items()]
        kinds += [f"{kind} {listed([*dict.fromkeys(names)])} ({len(names):,})" for kind, names in self._left.items()]
        return [f"not used in {self._root}: {'; '.join(kinds)}"] if kinds else []

    def _leave(self, kind: str, name: str) -> None:
        self._left.setdefault(kind, []).append(name)

    def _leave_beside(self, place: str, entry: Path) -> None:
        self._beside.setdefault(place, []).append(self._name(entry))

    def _name(self, entry: Path) -> str:
        return entry.relative_to(self._root).as_posix()


def _ending(file: Path) -> str:
    """The ending of a file, if it is a usual one and no part of a name."""
    return file.suffix.lower() if re.fullmatch(r"\.[A-Za-z]\w{0,4}", file.suffix) else ""
