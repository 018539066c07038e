"""Readers of array files. Sizes are checked before anything is allocated, and nothing is unpickled."""

import math
import re
import string
import struct
import tokenize
import zipfile
import zlib
from pathlib import Path
from typing import IO

import numpy as np
import numpy.typing as npt

from p2pfl.data.limits import OBJECT_BYTES, SizeLimit, unpacked
from p2pfl.errors import ConfigError, require

__all__ = ["find_idx", "idx_classes", "idx_files", "is_idx", "read_idx", "read_npz"]

Array = npt.NDArray[np.generic]
Bytes = npt.NDArray[np.uint8]

_MAX_BYTES = 8 << 30  # of one file, unpacked
_MAX_HEADER = 10_000  # bytes of an npy header
# train-images-idx3-ubyte.gz, t10k-labels.idx1-ubyte, emnist-letters-test-images-idx3-ubyte
_IDX = re.compile(r"(?!\.)(.*?)(train|t10k|test)[-_. ]?(images|labels)[-_. ]?idx[13].*", re.IGNORECASE)

_MERGED = string.digits + string.ascii_uppercase + "abdefghnqrt"  # other small letters look like their capitals
_EMNIST = {
    "byclass": string.digits + string.ascii_uppercase + string.ascii_lowercase,
    "bymerge": _MERGED,
    "balanced": _MERGED,
    "letters": string.ascii_uppercase,
}


def read_npz(path: Path, max_bytes: int = _MAX_BYTES) -> dict[str, Array]:
    """The arrays of an .npz file: numbers and strings, never Python objects.

    Raises ConfigError if the file is damaged, holds pickled objects, or unpacks to more than `max_bytes` or its
    `SizeLimit`.
    """
    arrays: dict[str, Array] = {}
    try:
        with zipfile.ZipFile(path) as archive:
            total = sum(info.file_size for info in archive.infolist())
            if total > max_bytes:
                raise ConfigError(f"{path} unpacks to {total} bytes, more than the {max_bytes} allowed; split it")
            limit = (
                SizeLimit.of(path) if isinstance(path, Path) else SizeLimit(Path(str(path)), max_bytes)
            )  # an open file
            limit.require(total, f"unpacks to {total:,} bytes", "save it with numpy.savez, which does not compress")
            for info in archive.infolist():
                name = info.filename.removesuffix(".npy")
                if info.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):  # zipfile bounds only these
                    raise ConfigError(f"{path} has a compression that numpy does not use; save it with numpy.savez")
                with archive.open(info) as member:
                    arrays[name] = _read_npy(name, member, info.file_size, limit)
    except FileNotFoundError as error:
        raise ConfigError(f"there is no file {path}; check the path") from error
    except (OSError, zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
        raise ConfigError(f"{path} cannot be read as an .npz file ({error}); save it again") from error
    return arrays


def _read_npy(name: str, member: IO[bytes], size: int, limit: SizeLimit) -> Array:
    what = f"{limit.path}: array {name!r}"
    try:
        version = np.lib.format.read_magic(member)
        header = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
        shape, fortran, dtype = header(member, max_header_size=_MAX_HEADER)
    except (ValueError, TypeError, IndexError, SyntaxError, tokenize.TokenError, MemoryError) as error:
        deep = isinstance(error, MemoryError)  # Python's parser raises it when its stack is full
        reason = "its header is nested too deeply" if deep else str(error).partition("\n")[0][:200]
        raise ConfigError(f"{what} is not an npy array ({reason}); save it with numpy.savez") from error
    if dtype.hasobject or dtype.kind not in "biufU":
        raise ConfigError(
            f"{what} is {dtype}, which is not loaded for safety; convert it to numbers with .astype, or to text with "
            ".astype(str), and save it again"
        )
    expected = math.prod(shape) * dtype.itemsize
    if expected != size - member.tell():
        raise ConfigError(f"{what} needs {expected} bytes, but the file holds {size - member.tell()}; save it again")
    if not expected:  # the other axes cost nothing here, but would become rows or classes
        places = math.prod(filter(None, shape))
        limit.require(OBJECT_BYTES * places, f"has an empty array {name!r} of shape {shape}", "save it without that")
    data = np.frombuffer(bytearray(member.read(expected)), dtype)
    return data.reshape(shape, order="F" if fortran else "C").astype(dtype.newbyteorder("="), copy=False)


def find_idx(folder: Path, part: str) -> tuple[Bytes, Bytes]:
    """The images (n, height, width) and labels (n,) of `part`, `train` or `t10k`. Raises ConfigError."""
    images, labels = (read_idx(_one(folder, part, kind)) for kind in ("images", "labels"))
    if images.ndim != 3 or labels.shape != images.shape[:1]:
        shapes = f"images {images.shape} and labels {labels.shape}"
        raise ConfigError(f"{folder}: the {part} part has {shapes}; copy both files of one data set")
    return images, labels


def is_idx(folder: Path) -> bool:
    """Whether a folder has files in MNIST's format."""
    return folder.is_dir() and any(_IDX.fullmatch(entry.name) for entry in folder.iterdir())


def idx_files(folder: Path) -> list[Path]:
    """The four files that `find_idx` reads."""
    return [_one(folder, part, kind) for part in ("train", "t10k") for kind in ("images", "labels")]


def _one(folder: Path, part: str, kind: str) -> Path:
    parts = ("t10k", "test") if part == "t10k" else (part,)
    named = [(path, _IDX.fullmatch(path.name)) for path in sorted(folder.iterdir()) if path.is_file()]
    found = [(path, name[1]) for path, name in named if name and name[2].lower() in parts and name[3].lower() == kind]
    if not found:
        pattern = f"*{part}-{kind}-{'idx3' if kind == 'images' else 'idx1'}-ubyte*"
        raise ConfigError(f"{folder} has no file {pattern}; copy all four files of the data set into the folder")
    sets = sorted({name.strip("-_. ") or "MNIST" for _, name in found})
    several = f"{folder} holds several data sets ({', '.join(sets)})"
    require(len(sets) == 1, f"{several}; copy the four files of one of them into a folder of its own")
    return found[0][0]


def idx_classes(folder: Path, labels: Bytes) -> tuple[npt.NDArray[np.int64], tuple[str, ...]]:
    """The class of each label, as a number from 0, and the names of the classes.

    EMNIST's classes are named by the characters that they show. Raises ConfigError for a label that EMNIST does not
    have.
    """
    name = _one(folder, "train", "labels").name.lower()
    split = next((split for split in _EMNIST if f"emnist-{split}" in name), "")
    numbers = labels.astype(np.int64) - (split == "letters")  # the only split that counts from 1
    highest = int(numbers.max())
    if not split:
        return numbers, tuple(str(number) for number in range(highest + 1))
    fits = int(numbers.min()) >= 0 and highest < len(_EMNIST[split])
    require(fits, f"{folder} has labels that emnist-{split} does not have; copy all four files of one data set")
    return numbers, tuple(_EMNIST[split][: highest + 1])


def read_idx(path: Path) -> Bytes:
    """The content of an idx file of unsigned bytes, perhaps gzipped. Raises ConfigError if it cannot be read."""
    try:
        content = unpacked(path)
        zeros, kind, rank = struct.unpack_from(">HBB", content)
        if zeros != 0 or kind != 8 or not 1 <= rank <= 4:
            raise ConfigError(f"{path} is not an idx file of unsigned bytes; download it again")
        shape = struct.unpack_from(f">{rank}I", content, 4)
        size, data = math.prod(shape), np.frombuffer(content, np.uint8)[4 + 4 * rank :]
        if size > _MAX_BYTES:
            raise ConfigError(f"{path} claims {size} bytes, more than the {_MAX_BYTES} allowed; check the file")
        if len(data) != size:
            raise ConfigError(f"{path} does not hold the {size} bytes that its header states; download it again")
        return data.reshape(shape).copy()  # writable, as torch needs it
    except (OSError, struct.error, ValueError) as error:
        raise ConfigError(f"{path} cannot be read as an idx file ({error}); download it again") from error
