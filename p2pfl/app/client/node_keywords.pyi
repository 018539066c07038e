# `python -m tests.reference` writes this file from the fields of SiteOptions. `p2pfl client --help all` explains them.
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal, TypedDict

class NodeKeywords(TypedDict, total=False):
    course: str | Path | None
    roles: Callable[[int], Sequence[object]] | None
    require: Literal["secure-sum", "all-sites", "noise"] | None
    min_rows: int | None
    person: str
    single_rows: bool
    columns: str | Sequence[str]
    values: str | Sequence[str]
    code: str | Sequence[str]
    seeds: Literal["auto", "secret", "course"]
    unequal_sums: bool
    site_statistics: bool
    min_cohort: int | None
    min_threshold: float | None
    sessions_per_hour: int
    epsilon_max: float
    example_epsilon_max: float
    epsilon_delta: float
    identity: str | Path | None
    trust: str | Sequence[str]
    allow: str | Sequence[str]
    allow_file: str | Path | None
    known_peers: str | Path
    network_key: str | Path | None
    network: str
    insecure_open: bool
    tls_cert: str | Path | None
    tls_key: str | Path | None
    tls_ca: str | Path | None
    pad: bool
    listen: str | Sequence[str]
    dial_only: bool
    advertise: str | Sequence[str]
    hole_punching: bool
    relay: str | Sequence[str]
    discover: bool
    name: str
    seat: int | None
    patience_seconds: float
    runs: str | Path
    run: str
    fresh: bool
    track: Literal["tensorboard", "mlflow", "wandb"] | Sequence[Literal["tensorboard", "mlflow", "wandb"]]
    json: bool
    verbose: bool
    log: Literal["text", "json"]
    log_level: Literal["auto", "debug", "info", "warning", "error"]
    metrics_open: bool
    metrics_off: bool
    metrics_listen: str
    live_token: str | Path | None
    loop: Literal["uvloop", "asyncio"]
    policy: str | Path | None
    search: str
    privacy_ledgers: str | Path
    privacy_data: str
