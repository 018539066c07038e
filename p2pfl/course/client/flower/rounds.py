"""Finds rounds and metrics in the messages of a Flower app, for the status and metrics.jsonl."""

from collections.abc import Callable, Mapping
from typing import Any

from p2pfl.learn.specs import CLIENT, MetricsSpec
from p2pfl.node.events import Event, RoundEnded, RoundStarted
from p2pfl.rounds.client_metrics import ClientScores
from p2pfl.rounds.messages import Rating, Score

__all__ = ["AppRounds", "measured", "values_of"]

_EXAMPLES = ("num-examples", "num_examples")
_LOSS = ("train_loss", "train-loss", "eval_loss", "eval-loss", "loss")
_ACCURACY = ("eval_acc", "eval-acc", "eval_accuracy", "eval-accuracy", "accuracy", "acc")
_PREFIXES = {"train": "train_", "evaluate": CLIENT}  # of metrics, by the category of a message


def values_of(content: Any) -> dict[str, Any]:
    """The settings and metrics in a RecordDict, by name."""
    records = (*content.config_records.values(), *content.metric_records.values())
    return {name: value for record in records for name, value in record.items()}


def measured(values: Mapping[str, Any]) -> tuple[int | None, dict[str, float]]:
    """The number of examples in a reply, if it has one, and its metrics. Loss and accuracy get these names.

    >>> measured({"num-examples": 5, "eval_acc": 0.5, "f1": 0.25, "name": "a"})
    (5, {'f1': 0.25, 'accuracy': 0.5})
    """
    metrics = {name: value for name, value in values.items() if isinstance(value, (int, float)) and name != "code"}
    counts = [metrics.pop(name) for name in _EXAMPLES if name in metrics]
    for usual, names in (("loss", _LOSS), ("accuracy", _ACCURACY)):
        if (name := next((name for name in names if name in metrics), None)) is not None:
            metrics[usual] = metrics.pop(name)
    return int(counts[0]) if counts and 0 <= counts[0] < 2**63 else None, metrics


class AppRounds:
    """Follows the messages of a ServerApp, and emits the beginning and the end of each round."""

    def __init__(self, emit: Callable[[Event], None]) -> None:
        self.round = 0
        self.failure = ""
        """The last error, as long as no client has answered."""
        self._emit = emit
        self._answered = False
        self._opening = ""  # the type of message that begins a round
        self._asked: set[int] = set()  # the nodes that have got it in this round
        self._replied: set[int] = set()
        self._scores: dict[str, ClientScores] = {}

    def sending(self, metadata: Any, values: Mapping[str, Any], together: int, *, first: bool) -> int:
        """The round of a message, from 1; 0 before the first. It leaves `together` with so many, as the `first` or not.

        Flower's strategies name the round in `server-round`, or as the group. Otherwise the first type of message that
        trains or queries begins a round each time: when it goes to several nodes, or to the same node again.
        """
        kind, group, node = metadata.message_type, metadata.group_id, metadata.dst_node_id
        if not self._opening and kind.partition(".")[0] in ("train", "query"):
            self._opening = kind
        stated = values.get("server-round", int(group) if group.isdecimal() else None)
        if not isinstance(stated, int):
            again = not self.round or together > 1 or node in self._asked
            stated = self.round + (first and kind == self._opening and again)
        if stated > self.round:
            self.close()
            self.round = stated
            self._emit(RoundStarted(stated, together))
        if kind == self._opening:
            self._asked.add(node)
        return self.round

    def received(self, node: int, kind: str, values: Mapping[str, Any]) -> None:
        """Note a reply."""
        self._answered, self.failure = True, ""
        self._replied.add(node)
        if prefix := _PREFIXES.get(kind.partition(".")[0]):
            count, metrics = measured(values)
            if count is not None:
                named = {name.removeprefix(prefix): float(value) for name, value in metrics.items()}
                self._scores.setdefault(prefix, ClientScores(MetricsSpec())).take(node, Score(Rating(named, count), {}))

    def failed(self, reason: str) -> None:
        """Note that a reply is missing, or is an error."""
        self.failure = "" if self._answered else reason

    def close(self) -> None:
        """End the present round. Its metrics are the means of the replies, weighted by their examples."""
        if self.round:
            means = (scores.metrics(prefix) for prefix, scores in self._scores.items())
            metrics = {name: value for found in means for name, value in found.items()}
            self._emit(RoundEnded(self.round, len(self._replied), metrics))
        self._asked, self._replied, self._scores = set(), set(), {}
