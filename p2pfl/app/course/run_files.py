"""The names of the files in a run folder, which stores a course and its results."""

from __future__ import annotations

from pathlib import Path

__all__ = ["CHECKPOINT", "EXPORT", "MARKS", "MODEL", "REPORT", "SEAL", "SEATS", "SENT", "STATUS", "is_of_hosts"]

CHECKPOINT, MODEL, REPORT = "checkpoint.safetensors", "model.safetensors", "report.json"
SEATS, SEAL = "seats.safetensors", "course.seal"
STATUS, SENT = "status.json", "sent.jsonl"
EXPORT = "export"
MARKS = ("run.json", "run-copy.json")


def is_of_hosts(folder: Path) -> bool:
    """Whether this is the folder of a run between hosts, not of a simulation."""
    return any((folder / name).exists() for name in MARKS)
