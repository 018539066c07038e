"""The processes of one site, as `torchrun` starts them. Rank 0 has the site's node, and tells the others.

They talk over a gloo group of their own, in host memory. So they work beside NCCL and from any thread, and leave the
order and the time-outs of the program's collectives alone. All ranks must make the same calls in the same order.
"""

import builtins
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from datetime import timedelta
from typing import Any

import orjson
import torch
from torch import Tensor

from p2pfl import errors
from p2pfl.errors import CallCancelled, ConfigError, P2pflError, PolicyError, RankLost, UserError
from p2pfl.modules.regions import Region, check_cover, shape_of, slices_of
from p2pfl.modules.shards import TensorPart

__all__ = ["LONGEST_DAYS", "Ranks"]

LONGEST_DAYS = 30  # a rank may evaluate or save for hours; a dead one closes its connection at once
_TICK_SECONDS = 0.25  # while the site waits for others, its ranks notice a dead rank or Ctrl-C within this time


class Ranks:
    """This process's end of the link between the ranks of a site. Every method raises RankLost."""

    def __init__(self, gloo: Any, numbers: Sequence[int]) -> None:
        """`gloo`: a `ProcessGroupGloo`. `numbers`: those of its ranks, as the program counts them."""
        self._gloo = gloo
        self._numbers = numbers
        self._place: int = gloo.rank()

    @property
    def place(self) -> int:
        """This rank's number within its site."""
        return self._place

    @property
    def is_rank_zero(self) -> bool:
        """Whether this rank has the site's node."""
        return self._place == 0

    @property
    def is_open(self) -> bool:
        """False once this rank has hung up, or has lost another."""
        return self._gloo is not None

    def __len__(self) -> int:
        return len(self._numbers)

    def close(self) -> None:
        """Hang up without a wait. Ranks that still count on this one get RankLost."""
        self._gloo = None

    # -- values ------------------------------------------------------------------------------------------------------

    def exchange(self, call: str, value: Any = None) -> list[Any]:
        """The values of all ranks, as JSON keeps them. Rank 0's is first.

        `call`: what the program is doing, such as "round.average". Raises UserError if the ranks differ in that.
        """
        own = torch.frombuffer(bytearray(orjson.dumps([call, value])), dtype=torch.uint8)
        sizes = [int(size) for size in self._all_gathered(torch.tensor([len(own)], device="cpu"))]
        padded = own.new_zeros(max(sizes))
        padded[: len(own)] = own
        texts = zip(self._all_gathered(padded), sizes, strict=True)
        calls, values = zip(*(orjson.loads(text[:size].numpy().data) for text, size in texts), strict=True)
        for number, other in zip(self._numbers, calls, strict=True):
            if other != calls[0]:
                self.close()
                raise UserError(
                    f"rank {self._numbers[0]} is at {calls[0]}, but rank {number} is at {other}; every rank must make "
                    "the same calls, so put none under `if rank == 0`"
                )
        return list(values)

    def outcome(self, call: str, work: Future[Any] | None, is_cancelled: Callable[[], bool] = bool) -> Any:
        """Wait as long as rank 0's `work` takes. All ranks then get its result as JSON keeps it, or its error.

        Raises CallCancelled on all ranks, once `is_cancelled` is true on one. Rank 0 must then end its work.
        """
        while True:
            news: dict[str, Any] = {}
            if work is not None and wait([work], _TICK_SECONDS).done:
                error = work.exception()
                news = {"result": work.result()} if error is None else {"error": _described(error)}
            if is_cancelled():
                news = {"cancelled": True}
            told = self.exchange(call, news)
            if any("cancelled" in each for each in told):
                raise CallCancelled(f"a rank of this site has cancelled {call}")
            if work is not None and news:
                work.result()
            if "error" in told[0]:
                raise _error_like(*told[0]["error"])
            if "result" in told[0]:
                return told[0]["result"]

    # -- tensors -----------------------------------------------------------------------------------------------------

    def gathered[KeyT: (str, int)](
        self, call: str, tensors: Mapping[KeyT, Tensor | TensorPart]
    ) -> Iterator[tuple[KeyT, Tensor]]:
        """The whole tensors, one at a time, for rank 0. The other ranks must run the loop too, and get none.

        A sharded tensor is put together in host memory. Any other is rank 0's own, and no copy.
        """
        for name, (part, _, shape, _), regions in self._shards(call, tensors):
            senders = [place for place, region in enumerate(regions) if regions.index(region) == place]
            if not self.is_rank_zero:
                if self._place in senders:
                    self._send(part, 0)
            elif senders == [0]:
                yield name, part
            else:
                whole = torch.empty(shape, dtype=part.dtype, device="cpu")
                for place in senders:
                    values = self._received(regions[place], part.dtype, place) if place else part.cpu()
                    if values.numel():
                        whole[slices_of(regions[place])] = values
                yield name, whole

    def scattered[KeyT: (str, int)](
        self,
        call: str,
        tensors: Mapping[KeyT, Tensor | TensorPart],
        wholes: Mapping[KeyT, Tensor],
        dtype: torch.dtype | None = None,
    ) -> Iterator[tuple[KeyT, Tensor]]:
        """For each tensor, this rank's part of rank 0's values for it, in host memory. See `write_parts`.

        `wholes`: is read only by rank 0, whose parts may be views of it. `dtype`: theirs, if not the tensors'.
        """
        for name, shard, regions in self._shards(call, tensors):
            if self.is_rank_zero:
                for place in range(1, len(self)):
                    self._send(wholes[name][slices_of(regions[place])], place)
                yield name, wholes[name][slices_of(regions[0])]
            else:
                yield name, self._received(regions[self._place], dtype or shard.part.dtype, 0)

    def broadcast(self, values: Tensor) -> None:
        """Copy rank 0's entries into the others' tensors, which must be contiguous, and in host memory."""
        self._run(lambda gloo: gloo.broadcast(_bytes(values), 0))

    def add_up(self, values: Tensor) -> None:
        """Replace each rank's entries with the sum of all. The tensors must be as for `broadcast`."""
        self._run(lambda gloo: gloo.allreduce([values.view(-1)]))

    def _shards[KeyT: (str, int)](
        self, call: str, tensors: Mapping[KeyT, Tensor | TensorPart]
    ) -> list[tuple[KeyT, TensorPart, list[Region]]]:
        """This rank's part of each tensor, and the regions of all.

        Raises UserError on all ranks, before any entry has moved, unless the parts make up the same whole tensors.
        """
        shards: dict[KeyT, TensorPart] = {}
        problem = ""
        try:
            shards = {name: TensorPart.of(str(name), tensor) for name, tensor in tensors.items()}
        except ConfigError as error:
            problem = str(error)
        kinds = [f"{name} {shard.shape} {shard.part.dtype}" for name, shard in shards.items()]
        told = self.exchange(call, [kinds, [shard.region for shard in shards.values()], problem])
        if problems := [problem for _, _, problem in told if problem]:
            raise ConfigError(problems[0])
        for number, (other, _, _) in zip(self._numbers, told, strict=True):
            if other != told[0][0]:
                unlike = min(set(other) ^ set(told[0][0]), default="the order of the tensors")
                raise UserError(
                    f"rank {self._numbers[0]} and rank {number} differ in {unlike}; give {call} the same tensors on "
                    "every rank, whole or sharded"
                )
        found = [(name, shards[name], [regions[at] for _, regions, _ in told]) for at, name in enumerate(shards)]
        for _, shard, regions in found:
            check_cover(shard.name, shard.shape, regions)
        return found

    # -- gloo --------------------------------------------------------------------------------------------------------

    def _all_gathered(self, own: Tensor) -> list[Tensor]:
        found = [torch.empty_like(own) for _ in self._numbers]
        self._run(lambda gloo: gloo.allgather([found], [own]))
        return found

    def _send(self, values: Tensor, place: int) -> None:
        if values.numel():
            raw = _bytes(values.cpu().contiguous())
            self._run(lambda gloo: gloo.send([raw], place, 0))

    def _received(self, region: Region, dtype: torch.dtype, place: int) -> Tensor:
        shape = shape_of(region)
        values = torch.empty(shape, dtype=dtype, device="cpu")
        if math.prod(shape):
            self._run(lambda gloo: gloo.recv([_bytes(values)], place, 0))
        return values

    def _run(self, begin: Callable[[Any], Any]) -> None:
        if self._gloo is not None:
            try:
                begin(self._gloo).wait(timedelta(LONGEST_DAYS))  # else `send` and `recv` keep the short deadline
            except RuntimeError:  # gloo has no class of its own for a closed connection
                self.close()
            else:
                return
        raise RankLost("another rank of this site has ended or failed; see its output, and start all ranks again")


def _bytes(values: Tensor) -> Tensor:
    return values.view(-1).view(torch.uint8)


def _described(error: BaseException) -> tuple[list[str], str, tuple[str, ...]]:
    rules = error.rules if isinstance(error, PolicyError) else ()
    return [kind.__name__ for kind in type(error).__mro__], str(error), rules


def _error_like(kinds: list[str], message: str, rules: list[str]) -> Exception:
    """An error of rank 0, as the nearest class of p2pfl or of Python that needs only a message."""
    if rules:
        return PolicyError(message, tuple(rules))
    for name in kinds:
        kind = vars(errors).get(name) or vars(builtins).get(name)
        if isinstance(kind, type) and issubclass(kind, Exception):
            try:
                return kind(message)
            except TypeError:
                continue
    return P2pflError(f"{kinds[0]}: {message}")
