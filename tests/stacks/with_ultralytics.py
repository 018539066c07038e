"""Ultralytics' YOLO11n, which finds digits on a canvas. The sites run the lines of the manual's page."""

import atexit
import itertools
import json
import re
import shutil
import tempfile
from pathlib import Path

import torch
from PIL import Image
from torch.nn.utils import parameters_to_vector
from ultralytics import YOLO
from ultralytics.nn.tasks import DetectionModel

from tests.stacks.digits import ROUNDS, SIZES, examples

PAGE = Path(__file__).parents[2] / "docs/reference/stacks.md"
NAMES = [f"digit {digit}" for digit in range(10)]
CANVAS = 64  # pixels
DIGIT = 32
THINNING = 8  # a site takes every eighth of its images, which keeps the sites' shares
RATE = 1e-4  # at the default rate, this untrained network enlarges differences in last bits until no two runs agree
OPTIONS = {"imgsz": CANVAS, "batch": 4, "nbs": 4, "optimizer": "SGD", "lr0": RATE, "amp": False, "plots": False}


def write_data(folder, site):
    """Paste each digit at a random place, and return the file that describes the dataset."""
    generator = torch.Generator().manual_seed(site)
    (folder / "images").mkdir()
    (folder / "labels").mkdir()
    x, y = examples(site)
    for number in range(0, len(x), THINNING):
        digit = Image.fromarray((255 * x[number]).byte().view(8, 8).numpy()).resize((DIGIT, DIGIT))
        corner = torch.randint(CANVAS - DIGIT, (2,), generator=generator)
        canvas = Image.new("RGB", (CANVAS, CANVAS))
        canvas.paste(digit, corner.tolist())
        canvas.save(folder / f"images/{number}.png")
        centre = ((corner + DIGIT / 2) / CANVAS).tolist()
        box = [y[number].item(), *centre, DIGIT / CANVAS, DIGIT / CANVAS]
        (folder / f"labels/{number}.txt").write_text(" ".join(map(str, box)))
    data = folder / "data.yaml"
    data.write_text(json.dumps({"path": str(folder), "train": "images", "val": "images", "names": NAMES}))
    return str(data)


def write_checkpoint(folder):
    """Random weights for COCO's 80 classes. They go through a file, as a pretrained model does."""
    torch.manual_seed(0)
    YOLO("yolo11n.yaml").save(folder / "first.pt")
    return folder / "first.pt"


def prepare(site):
    """The checkpoint, and the options of the site's trainings, whose files are removed when the process ends."""
    folder = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, folder)
    return write_checkpoint(folder), OPTIONS | {"data": write_data(folder, site), "project": folder}


def documented_function():
    [lines] = re.findall(r"```python\n([^`]*def train_yolo[^`]*)```", PAGE.read_text("utf-8"))
    namespace = {}
    exec(lines, namespace)
    return namespace["train_yolo"]


def tensors(model):
    statistics = [each for each in model.buffers() if each.is_floating_point()]
    return {"parameters": list(model.parameters()), "statistics": statistics}


def vectors(model):
    """Two long vectors, since some tensors move by less than float32 resolves, and so have no distance of their own."""
    return {kind: parameters_to_vector(each).detach() for kind, each in tensors(model).items()}


def federated(group, site):
    checkpoint, options = prepare(site)
    with group as entered:
        yolo = documented_function()(entered, checkpoint, NAMES, SIZES[site] // THINNING, ROUNDS, **options)
    return vectors(yolo.model)


def by_hand(site):
    """Writes the weights straight into the trainer, so that the oracle cannot share a mistake about `yolo.model`."""
    checkpoint, options = prepare(site)
    loaded = YOLO(checkpoint).model
    torch.manual_seed(0)
    first = DetectionModel(loaded.yaml, nc=len(NAMES))
    first.names = dict(enumerate(NAMES))
    first.load(loaded)
    weights = vectors(first)
    seeds = itertools.count()

    def load_weights(trainer):
        for kind, targets in tensors(trainer.model).items():
            pieces = weights[kind].split([each.numel() for each in targets])
            for target, piece in zip(targets, pieces, strict=True):
                target.detach().copy_(piece.view_as(target))

    def train():
        yolo = YOLO(checkpoint)
        yolo.add_callback("on_train_start", load_weights)
        yolo.train(epochs=1, close_mosaic=0, seed=next(seeds), exist_ok=True, **options)
        weights.update(vectors(yolo.trainer.model))

    return weights, train
