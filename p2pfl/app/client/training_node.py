"""`p2pfl.TrainingNode`: trains among peers in the background of an application, which uses the newest model."""

from __future__ import annotations

import asyncio
import copy
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic, Self, TypeVar, Unpack

from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor, nn

from p2pfl.app.client.node_keywords import NodeKeywords
from p2pfl.app.client.training_loop import Evaluate, Round, Rounds, joined_rounds
from p2pfl.atomic import whole_file
from p2pfl.errors import ConfigError, require
from p2pfl.modules.launch import has_other_ranks
from p2pfl.modules.names import plain_name, plain_state
from p2pfl.modules.shards import is_sharded

__all__ = ["TrainingNode"]

log = logging.getLogger("p2pfl.app")

ModuleT = TypeVar("ModuleT", bound=nn.Module)


class TrainingNode(Generic[ModuleT]):
    """A node that trains on a thread of its own during `async with`, while the application predicts with `model`.

        node = p2pfl.TrainingNode("hub:7700", Net(), train, folder="state")
        async with node:
            prediction = node.model(x)

    After a restart with the same folder, it has its identity and its newest model at once, and continues its run.
    It reports through `logging`, and leaves the default random generators alone.
    """

    def __init__(
        self,
        peers: str | Sequence[str] | None,
        model: ModuleT,
        train: Callable[[ModuleT, Round], tuple[int, Mapping[str, float]]],
        *,
        folder: str | Path,
        evaluate: Evaluate | None = None,
        **options: Unpack[NodeKeywords],
    ) -> None:
        """`train`: trains the model for one round, and returns the number of examples and the metrics by name.
        `folder`: keeps the key, the runs and the newest model. For the others, see `p2pfl.join`.

        Raises ConfigError for invalid options, and for a sharded model.
        """
        require(
            not any(is_sharded(weight) for weight in model.parameters()),
            "model is sharded, but a TrainingNode hands whole copies of it to the application; give it whole, or use "
            "p2pfl.join",
        )
        self.model = copy.deepcopy(model).eval()
        """The newest model of the course, in evaluation mode. Each round puts a new object here, and changes none."""
        self.round = 0
        """The round of `model`. In a course that has ended without this node, the last one in which it has trained."""
        self.is_over = False
        """Whether `model` is the final one."""
        self._trained, self._train = model, train
        self._file = Path(folder) / "newest.safetensors"
        self._fresh = options.get("fresh", False)
        usual: NodeKeywords = {"identity": Path(folder) / "identity.key", "runs": Path(folder) / "runs"}
        usual["patience_seconds"] = 0  # an application outlasts its peers
        given: Any = usual | options
        self._rounds: Rounds = joined_rounds(peers, model, evaluate, given.pop("noise", None), given, is_embedded=True)
        self._outcome: Future[None] | None = None
        self._stopping = Future[None]()

    @property
    def neighbors(self) -> tuple[str, ...]:
        """The names of the nodes of the course that this one is linked to now."""
        return self._rounds._client.neighbors

    @property
    def mixed_at(self) -> float | None:
        """The `time.time()` at which it last mixed with another node, or got a server's model. None if it has not."""
        return self._rounds._client.mixed_at

    async def __aenter__(self) -> Self:
        """Load the newest model, and begin to train. It does not wait for peers. Raises ConfigError."""
        require(self._outcome is None, "a TrainingNode starts only once; create a new one for each start")
        await asyncio.to_thread(self._restore)
        self._outcome = outcome = Future[None]()
        outcome.set_running_or_notify_cancel()  # a cancelled wait does not cancel it
        threading.Thread(target=self._serve, args=(outcome,), name="p2pfl training", daemon=True).start()
        return self

    async def __aexit__(self, *exception: object) -> None:
        """Leave the course, after a training that has begun. The run stays unfinished."""
        self._stopping.set_result(None)
        with suppress(Exception):  # it has been logged
            await self.finished()

    async def finished(self) -> None:
        """Wait until the node has stopped training. Raises the error that has stopped it, if any."""
        require(self._outcome is not None, "the TrainingNode has not started; use `async with node`")
        assert self._outcome is not None, "see above"
        await asyncio.wrap_future(self._outcome)

    def _serve(self, outcome: Future[None]) -> None:
        try:
            if not self.is_over:
                asyncio.run(self._until_stopped())
        except BaseException as error:
            log.exception("the training has stopped, and the model stays that of round %d", self.round)
            outcome.set_exception(error)
        else:
            outcome.set_result(None)

    async def _until_stopped(self) -> None:
        training = asyncio.create_task(self._run())
        loop = asyncio.get_running_loop()

        def stop(_: object) -> None:
            with suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(training.cancel)

        self._stopping.add_done_callback(stop)
        with suppress(asyncio.CancelledError):
            await training

    async def _run(self) -> None:
        async with self._rounds as rounds:
            last = self.round
            async for round in rounds:
                self._publish(round.number - 1, is_over=False)
                round.done(*self._train(self._trained, round))
                last = round.number
            self._publish(last, is_over=True)  # within the block, whose end closes the run

    def _publish(self, rounds: int, *, is_over: bool) -> None:
        """Store the weights that the course has loaded, and then hand them to the application."""
        state = {
            name: tensor.detach().cpu().clone().contiguous() for name, tensor in plain_state(self._trained).items()
        }
        with whole_file(self._file, shared=has_other_ranks()) as part:
            save_file(state, part, {"round": str(rounds), "over": "yes" * is_over})
        newest = copy.deepcopy(self.model)
        _load(newest, state)
        self.model, self.round, self.is_over = newest, rounds, is_over

    def _restore(self) -> None:
        try:
            self._file.parent.mkdir(parents=True, exist_ok=True)
            if self._fresh or not self._file.exists():
                return
            with safe_open(self._file, "pt") as file:
                _load(self.model, {name: file.get_tensor(name) for name in file.keys()})  # noqa: SIM118 - `file` cannot be iterated
                self.round, self.is_over = int(file.metadata()["round"]), bool(file.metadata()["over"])
        except (OSError, SafetensorError, RuntimeError, KeyError, TypeError, ValueError) as error:
            reason = " ".join(str(error).split())[:200]
            raise ConfigError(
                f"folder: {self._file} cannot be loaded into your model ({reason}); give another folder, or fresh=True"
            ) from error


def _load(module: nn.Module, state: Mapping[str, Tensor]) -> None:
    """Load a state with plain names, or with those of the module's wrappers, which earlier releases stored."""
    names = list(module.state_dict())
    wrapped = {plain_name(module, name, is_former=is_former): name for is_former in (True, False) for name in names}
    module.load_state_dict({wrapped.get(name, name): tensor for name, tensor in state.items()})
