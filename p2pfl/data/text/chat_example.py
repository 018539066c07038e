"""Shows one chat as the model gets it."""

from itertools import groupby

from p2pfl.data.arrays.streams import Given
from p2pfl.data.generated.bookings import bookings
from p2pfl.data.limits import within_memory
from p2pfl.data.specs import DataSpec
from p2pfl.data.text.examples import ExampleReader
from p2pfl.errors import require
from p2pfl.text import printable

__all__ = ["describe_chat"]


def describe_chat(spec: DataSpec, index: int = 0, given: Given | None = None) -> list[str]:
    """Lines that show an example with its template, and which of its tokens are trained on.

    `index` counts from 0, among the examples that reach the model. `given`: the examples, if the user's own code has
    returned them. Raises ConfigError as the reader does, and if there is no such example.
    """
    if given is None and spec.source == "bookings":
        given = Given(name="bookings", value=bookings())
    with within_memory(spec.source):
        reader = ExampleReader(spec, given)
        examples = [*reader.examples()]
    require(0 <= index < len(examples), f"{reader.name} has only {len(examples)} examples; choose one of them")
    example = examples[index]
    is_trained = [False, *example.answer[1:]]  # nothing predicts the first token
    lines = [f"example {example.place + 1}: {len(example.tokens)} tokens, of which {sum(is_trained)} are trained on"]
    if example.is_cut:
        lines.append(f"it is cut off, because data.window is {spec.window}")
    stop = 0
    shown = 0
    for trained, run in groupby(is_trained):
        stop += len([*run])
        text = reader.template.encoder.decode(example.tokens[:stop], skip_special_tokens=False)
        label = "trained" if trained else "context"
        for line in text[shown:].replace("\n", "\\n\n").removesuffix("\n").split("\n"):
            lines.append(f"{label} | {printable(line)}")
        shown = len(text)
    return lines
