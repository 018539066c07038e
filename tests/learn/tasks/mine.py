"""A user's file: data, models, losses and a task."""

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.learn.tasks import Batch

ROWS, WORDS, WIDTH = 30, 12, 8


def draws() -> torch.Generator:
    return torch.Generator().manual_seed(1)


def scans() -> tuple[Tensor, Tensor]:
    images = torch.rand(ROWS, 1, 8, 8, generator=draws())
    return images, (images[:, 0] * 3).long()


class UNet(nn.Module):
    def __init__(self, outputs: int) -> None:
        super().__init__()
        self.first, self.down = nn.Conv2d(1, 4, 3, padding=1), nn.Conv2d(4, 4, 2, 2)
        self.up, self.head = nn.ConvTranspose2d(4, 4, 2, 2), nn.Conv2d(8, outputs, 1)

    def forward(self, x: Tensor) -> Tensor:
        near = self.first(x).tanh()
        return self.head(torch.cat((near, self.up(self.down(near).tanh())), 1))


def dice(outputs: Tensor, targets: Tensor) -> Tensor:
    chances, true = outputs.softmax(1), functional.one_hot(targets, outputs.shape[1]).movedim(-1, 1)
    return 1 - (2 * (chances * true).sum((2, 3)) / (chances + true).sum((2, 3))).mean()


def texts() -> list[Tensor]:
    generator = draws()
    return [torch.randint(1, WORDS, (2 + row % 5,), generator=generator) for row in range(ROWS)]


def sentences() -> list[dict[str, Tensor]]:
    return [{"tokens": tokens, "tags": tokens % 3} for tokens in texts()]


class Tagger(nn.Module):
    def __init__(self, outputs: int) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, outputs)

    def forward(self, tokens: Tensor, tokens_mask: Tensor) -> Tensor:
        words = self.embed(tokens) * tokens_mask[..., None]
        return self.head(words + words.sum(1, keepdim=True) / 10)


def translations() -> list[tuple[Tensor, Tensor, Tensor]]:
    pairs = [(source, source.flip(0)[1:]) for source in texts()]
    return [(source, functional.pad(target[:-1], (1, 0)), target) for source, target in pairs]


class Translator(nn.Module):
    def __init__(self, outputs: int) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, outputs)
        self.transformer = nn.Transformer(WIDTH, 2, 1, 1, 16, dropout=0.0, batch_first=True)
        self.transformer.encoder.use_nested_tensor = False

    def forward(self, source: Tensor, target: Tensor, source_mask: Tensor) -> Tensor:
        later = torch.ones(target.shape[1], target.shape[1], dtype=torch.bool).triu(1)
        masks = {"src_key_padding_mask": ~source_mask, "memory_key_padding_mask": ~source_mask, "tgt_mask": later}
        return self.head(self.transformer(self.embed(source), self.embed(target), **masks))


def captioned() -> list[dict[str, Any]]:
    pairs = zip(scans()[0], texts(), strict=True)
    return [{"image": image, "tokens": tokens, "label": int(tokens[0] > 5)} for image, tokens in pairs]


class Both(nn.Module):
    def __init__(self, fields: dict[str, tuple[int, ...]], outputs: int) -> None:
        super().__init__()
        self.look, self.embed = nn.Conv2d(fields["image"][0], WIDTH, 8), nn.Embedding(WORDS, WIDTH)
        self.head = nn.Linear(2 * WIDTH, outputs)

    def forward(self, image: Tensor, tokens: Tensor, tokens_mask: Tensor) -> Tensor:
        words = (self.embed(tokens) * tokens_mask[..., None]).sum(1) / tokens_mask.sum(1, keepdim=True)
        return self.head(torch.cat((self.look(image).flatten(1), words), 1))


class Blind(nn.Linear):
    """Takes the whole dict, and looks only at the image."""

    def __init__(self) -> None:
        super().__init__(64, 2)

    def forward(self, batch: Any) -> Tensor:
        return super().forward(batch["image"].flatten(1))


class Looking(Blind):
    def forward(self, image: Tensor) -> Tensor:
        return super().forward({"image": image})


def topics() -> tuple[Tensor, Tensor]:
    x = torch.randn(ROWS, 6, generator=draws())
    return x, (x[:, :4] > 0).float()


class Denoising:
    """Restores images from noisy ones."""

    separable = False

    def arguments(self, kind: Any) -> dict[str, int]:
        return {"outputs": 1}

    def batch(self, shard: Any, rows: Tensor, seed: int | None) -> Batch:
        clean = shard.batch(rows, seed).inputs
        noise = torch.randn(clean.shape, generator=torch.Generator().manual_seed(seed or 0))
        return Batch(clean + noise.to(clean) / 10, clean, len(rows))

    def loss(self, outputs: Tensor, batch: Batch) -> Tensor:
        return functional.l1_loss(outputs, batch.targets)

    def measure(self, outputs: Tensor, batch: Batch) -> dict[str, Tensor]:
        return {"error": (outputs - batch.targets).abs().mean((1, 2, 3)).sum()}


def untagged() -> list[dict[str, Tensor]]:
    return [{"tokens": tokens} for tokens in texts()]


def one_untagged() -> list[dict[str, Tensor]]:
    return untagged()[:1]


def uncaptioned() -> dict[str, Any]:
    return {"image": scans()[0], "tokens": texts()}


def new_scans() -> torch.utils.data.DataLoader[Any]:
    return torch.utils.data.DataLoader([{"image": image} for image in scans()[0]], 4)  # type: ignore[arg-type]  # a list will do


def masked_scans() -> tuple[Tensor, Tensor]:
    return scans()[0], (scans()[0][:, 0] > 0.5).float()
