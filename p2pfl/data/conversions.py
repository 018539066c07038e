"""A record of what a reader has made of the user's arrays, so that a module of the user can get them as they were."""

from dataclasses import dataclass

__all__ = ["Conversions"]


@dataclass(frozen=True, slots=True)
class Conversions:
    """The differences between the arrays that were given and the tensors of a data set."""

    class_values: bool = False
    """Whether each class is named by the value that y had, and numbered by its place among the values found."""
    one_hot: bool = False
    """Whether the number of a class has replaced each one-hot row of y."""
    pixels: bool = False
    """Whether uint8 was divided by 255."""
    moved_channels: bool = False
    """Whether the last axis of each example has become its first."""
    added_channel: bool = False
    """Whether grey images have got an axis for their single channel."""

    def __or__(self, other: Conversions) -> Conversions:
        return Conversions(*(getattr(self, name) or getattr(other, name) for name in self.__slots__))

    @property
    def inputs(self) -> str:
        """The inputs of the model, as an expression of the given tensor `x`.

        >>> Conversions(pixels=True, moved_channels=True).inputs
        'x.movedim(-1, 1) / 255'
        """
        text = "x"
        if self.moved_channels:
            text += ".movedim(-1, 1)"
        if self.added_channel:
            text += ".unsqueeze(1)"
        if self.pixels:
            text += " / 255"
        return text
