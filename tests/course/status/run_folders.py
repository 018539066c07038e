"""Generated run folders with values that are easy to check."""

import json
from collections.abc import Sequence
from pathlib import Path


def write_run(
    folder: Path,
    values: Sequence[float],
    clients: Sequence[float] = (),
    *,
    megabytes: int = 1,
    metric: str = "accuracy",
    report: dict[str, object] | None = None,
    **settings: object,
) -> Path:
    """A finished simulation with one round for each value. A round takes 2 s and `megabytes`."""
    course = {"name": "fedavg", "rounds": len(values)}
    config = {"course": course, "seed": 1, "data": {"source": "digits"}, "partition": {}, "privacy": {"mode": "plain"}}
    files = {
        "course.json": [config | settings],
        "report.json": [{"bytes": len(values) * megabytes * 10**6, **(report or {})}],
        "clients.jsonl": [{"round": len(values), "seat": n, metric: value} for n, value in enumerate(clients, 1)],
        "metrics.jsonl": [
            {"round": n, "participants": 2, "virtual_seconds": 2.0 * n, "bytes": n * megabytes * 10**6}
            | {"metrics": {metric: value}}
            for n, value in enumerate(values, 1)
        ],
    }
    folder.mkdir(parents=True)
    for name, rows in files.items():
        (folder / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return folder


def two_runs(root: Path) -> list[Path]:
    return [
        write_run(root / "slow", [0.5, 0.6, 0.8, 0.91], [0.9, 0.7, 0.95]),
        write_run(root / "quick", [0.6, 0.92, 0.96, 0.95], [0.95, 0.85, 0.9], megabytes=3),
    ]
