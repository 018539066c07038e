"""The table [compress] of a course file, and the pipelines that it describes."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar, Literal

from p2pfl.bounds import bounded, check_bounds
from p2pfl.errors import ConfigError, require
from p2pfl.learn.compression.entropy import Entropy

if TYPE_CHECKING:
    from p2pfl.learn.compression.pipeline import Stage, Transform
    from p2pfl.learn.params import Layout

__all__ = ["USUAL_FRACTION", "CompressSpec", "DownSpec", "UpSpec"]

USUAL_FRACTION = 0.01
"""The fraction that top-k and random-k send, unless the course sets one or `CompressSpec` chooses one."""


@dataclass(frozen=True, slots=True)
class DownSpec:
    """The table [compress.down]: compression of the difference between the server's model and the initial one."""

    _table: ClassVar[str] = "compress.down"

    select: Literal["all", "top-k", "random-k", "low-rank"] = "all"
    """The numbers that are sent: `all`, the largest (`top-k`), a random draw (`random-k`), or two factors of each
    matrix (`low-rank`)."""
    fraction: float = bounded(0.0, least=0, most=1)
    """The share of the numbers that top-k and random-k send. 0: a hundredth, or more where that learns too little."""
    rank: int = bounded(2, least=1)
    """The rank of the factors of low-rank."""
    values: Literal["float32", "float16", "bfloat16", "uniform", "qsgd", "sign", "ternary", "codebook"] = "float32"
    """The number format: `float32`, `float16`, `bfloat16`, `uniform` (the nearest point of a grid), `qsgd` (a random
    neighbour on a grid), `codebook` (the nearest of levels that fit the numbers; best after top-k), `sign`, or after
    top-k `ternary`, which is signs with one magnitude."""
    bits: int = 8
    """Bits for each number, in uniform, qsgd and codebook: 2, 3, 4 or 8."""
    bucket: int = bounded(512, least=1)
    """The number of values that share a scale, in uniform, qsgd, codebook and sign."""
    entropy: Entropy = "none"
    """The compressor for the encoded bytes: `none`, `zlib`, or `zstandard`."""

    def __post_init__(self) -> None:
        check_bounds(self, self._table)
        require(self.bits in (2, 3, 4, 8), f"{self._table}.bits is {self.bits}; it must be 2, 3, 4 or 8")
        require(
            self.values != "ternary" or self.select == "top-k",
            f"{self._table}.values is 'ternary', which works only on the numbers that top-k selects; set "
            f"{self._table}.select to top-k",
        )

    @property
    def plain(self) -> bool:
        """Whether the table changes nothing: neither numbers nor bytes are compressed."""
        return self.lossless and self.entropy == "none"

    @property
    def share(self) -> float:
        """The fraction in effect."""
        return self.fraction or USUAL_FRACTION

    @property
    def lossless(self) -> bool:
        """Whether the receiver gets exactly the numbers that were encoded."""
        return self.select == "all" and self.values == "float32"

    def transform(self, numel: int, layout: Layout | None) -> Transform:
        """The pipeline for vectors of `numel` numbers, whose layout is `layout` if it is known.

        Raises ConfigError if `select` is low-rank and the layout is not known.
        """
        return self._chain(numel, layout, unbiased=True)

    def _chain(self, numel: int, layout: Layout | None, *, unbiased: bool) -> Transform:
        from p2pfl.learn.compression.pipeline import chain  # noqa: PLC0415 - loads torch

        if self.lossless:
            return chain(numel)
        from p2pfl.learn.compression.quantize import bfloat16, codebook, float16, qsgd, sign, uniform  # noqa: PLC0415 - few courses compress
        from p2pfl.learn.compression.sparsify import low_rank, random_k, top_k  # noqa: PLC0415 - the same

        stages: list[Callable[[int], Stage]] = []
        if self.select == "top-k":
            stages.append(top_k(self.share))
        elif self.select == "random-k":
            stages.append(random_k(self.share, unbiased=unbiased))
        elif self.select == "low-rank":
            if layout is None:
                raise ConfigError(
                    f"{self._table}.select is 'low-rank', but this course sends a part of the model; set it to top-k"
                )
            stages.append(low_rank(self.rank, layout))
        written: dict[str, Callable[[int], Stage]] = {
            "float16": float16,
            "bfloat16": bfloat16,
            "uniform": uniform(self.bits, self.bucket),
            "qsgd": qsgd(self.bits, self.bucket, unbiased=unbiased),
            "codebook": codebook(self.bits, self.bucket),
            "sign": sign(self.bucket),
            "ternary": lambda numel: sign(numel)(numel),
        }
        return chain(numel, *stages) if self.values == "float32" else chain(numel, *stages, written[self.values])


@dataclass(frozen=True, slots=True)
class UpSpec(DownSpec):
    """The table [compress.up]: compression of the difference between a client's update and the model it received."""

    _table: ClassVar[str] = "compress.up"

    feedback: bool = True
    """Add the error of the earlier updates to each update. Sites then keep a state, and do not sleep. Needed where
    compression withholds the same numbers each time, as top-k and sign do. random-k and qsgd are right in the mean, and
    learn faster without it."""
    memory: Literal["error", "ef21"] = "error"
    """The state that feedback keeps: `error`, the compression error; or `ef21`, the server's estimate of this site's
    update, to which the site then sends the differences. With ef21 the server builds the next model from its
    estimates of all sites, not only of the cohort, and no update may be lost."""

    def __post_init__(self) -> None:
        DownSpec.__post_init__(self)
        require(
            self.feedback or self.memory == "error",
            f"{self._table}.memory is {self.memory!r}, which needs {self._table}.feedback; set feedback to true",
        )

    @property
    def incremental(self) -> bool:
        """Whether the receiver adds a decoded vector to an estimate that it keeps."""
        return not self.lossless and self.memory == "ef21"

    @property
    def stateful(self) -> bool:
        """Whether a client keeps a state from round to round."""
        return not self.lossless and (self.feedback or self.select == "low-rank")

    def transform(self, numel: int, layout: Layout | None) -> Transform:
        from p2pfl.learn.compression.pipeline import Ef21, ErrorFeedback  # noqa: PLC0415 - loads torch

        if self.lossless or not self.feedback:
            return self._chain(numel, layout, unbiased=True)
        contraction = self.contraction(numel, layout)
        return Ef21(contraction) if self.incremental else ErrorFeedback(contraction)

    def count(self, numel: int) -> int:
        """The number of entries that are sent of so many, if all clients select the same ones."""
        return math.ceil(self.share * numel) if self.select == "random-k" else numel

    def contraction(self, numel: int, layout: Layout | None) -> Transform:
        """The pipeline without feedback, for callers that make up for the compression error themselves."""
        return self._chain(numel, layout, unbiased=False)


@dataclass(frozen=True, slots=True)
class CompressSpec:
    """The table [compress] of a course file, for algorithms with a server."""

    up: UpSpec = field(default_factory=UpSpec)
    """From clients to the server."""
    down: DownSpec = field(default_factory=DownSpec)
    """From the server to clients."""

    @property
    def plain(self) -> bool:
        """Whether nothing is compressed."""
        return self.up.plain and self.down.plain

    def for_server(self, *, has_momentum: bool) -> CompressSpec:
        """The table with a fraction wherever it sets none and a course with a server needs more than the usual one."""
        up = self.up.fraction or _needed_up(self.up, has_momentum=has_momentum)
        down = self.down.fraction or _needed_down(self.down)
        return CompressSpec(replace(self.up, fraction=up), replace(self.down, fraction=down))

    def for_gossip(self, top_k: float, random_k: float) -> CompressSpec:
        """The table with a fraction if it sets none, and a gossip algorithm needs one of these; 0: the usual one."""
        needed = {"top-k": top_k, "random-k": random_k}.get(self.up.select, 0.0)
        return replace(self, up=replace(self.up, fraction=self.up.fraction or needed))


def _needed_up(spec: UpSpec, *, has_momentum: bool) -> float:
    """The fraction with which updates learn in some tens of rounds; 0 if the usual one does."""
    if spec.incremental and has_momentum:
        # The server repeats an estimate until it is corrected, about 1 / fraction rounds later. Momentum piles these
        # steps up. top-k corrects the worst estimates first, and so needs less.
        return {"top-k": 0.25, "random-k": 0.75}.get(spec.select, 0.0)
    # Each weight has to be sent several times in a run. Without feedback, the variance grows with 1 / fraction.
    return 0.25 if spec.select == "random-k" else 0.0


def _needed_down(spec: DownSpec) -> float:
    """The same for models. No feedback makes up for what they lack."""
    # The error of random-k grows with the model and not with its change, and each round adds it to the server's model.
    # Server momentum diverges even if only a twentieth is left out.
    return {"top-k": 0.25, "random-k": 1.0}.get(spec.select, 0.0)
