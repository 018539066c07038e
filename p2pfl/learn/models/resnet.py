"""Residual networks for images.

K. He, X. Zhang, S. Ren, J. Sun: "Deep Residual Learning for Image Recognition", CVPR 2016,
https://arxiv.org/abs/1512.03385. Group normalisation is the default, because the statistics of batches differ between
clients with non-IID data.
"""

from collections.abc import Sequence
from itertools import pairwise

from torch import Tensor, nn

from p2pfl.bounds import choose
from p2pfl.errors import require

__all__ = ["ResNet", "resnet8", "resnet18"]

_GROUPS = 2
_SMALL = 64  # pixels of a side, up to which the first layer keeps the resolution


def _normalised(before: int, after: int, size: int, stride: int, norm: str) -> nn.Sequential:
    """A convolution and its normalisation."""
    convolution = nn.Conv2d(before, after, size, stride, padding=size // 2, bias=False)
    nn.init.kaiming_normal_(convolution.weight, mode="fan_out", nonlinearity="relu")
    return nn.Sequential(convolution, nn.GroupNorm(_GROUPS, after) if norm == "group" else nn.BatchNorm2d(after))


class ResidualBlock(nn.Module):
    """Adds two convolutions to its input. A block that changes the width halves the resolution."""

    def __init__(self, before: int, after: int, norm: str) -> None:
        super().__init__()
        self.first = _normalised(before, after, 3, 1 if before == after else 2, norm)
        self.second = _normalised(after, after, 3, 1, norm)
        self.shortcut = nn.Identity() if before == after else _normalised(before, after, 1, 2, norm)

    def forward(self, x: Tensor) -> Tensor:
        summed: Tensor = self.second(self.first(x).relu()) + self.shortcut(x)
        return summed.relu()


class ResNet(nn.Module):
    """Has the parts `input`, `encoder` and `head`. The encoder has one block for each of `widths`."""

    def __init__(self, input_shape: Sequence[int], outputs: int, widths: Sequence[int], norm: str) -> None:
        super().__init__()
        choose("model.parameters.norm", norm, ("group", "batch"))
        needs = f"a ResNet needs images (channels, height, width), not {tuple(input_shape)}"
        require(len(input_shape) == 3, f"{needs}; set model.name to mlp")
        if max(input_shape[1:]) <= _SMALL:
            self.input = nn.Sequential(*_normalised(input_shape[0], widths[0], 3, 1, norm), nn.ReLU())
        else:
            first = _normalised(input_shape[0], widths[0], 7, 2, norm)
            self.input = nn.Sequential(*first, nn.ReLU(), nn.MaxPool2d(3, 2, padding=1))
        self.encoder = nn.Sequential(*(ResidualBlock(*pair, norm) for pair in pairwise((widths[0], *widths))))
        self.head = nn.Linear(widths[-1], outputs)

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.head(self.encoder(self.input(x)).mean((2, 3)))
        return logits


def resnet8(input_shape: Sequence[int], outputs: int, norm: str = "group") -> nn.Module:
    """Three blocks of 16, 32 and 64 channels: 78,042 parameters for CIFAR-10."""
    return ResNet(input_shape, outputs, (16, 32, 64), norm)


def resnet18(input_shape: Sequence[int], outputs: int, norm: str = "group") -> nn.Module:
    """Eight blocks of 64 to 512 channels: 11,173,962 parameters for CIFAR-10."""
    return ResNet(input_shape, outputs, (64, 64, 128, 128, 256, 256, 512, 512), norm)
