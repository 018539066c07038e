"""Options that choose where training runs: on a thread, in processes, or on a Ray cluster."""
# ruff: noqa: PLC0415 - a backend is loaded when it is chosen, because most load torch

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from p2pfl.compute.inline import Inline
from p2pfl.compute.threads import Threads
from p2pfl.errors import require, unknown

if TYPE_CHECKING:
    from p2pfl.compute.job import Compute
    from p2pfl.course.config import Config

__all__ = ["COMPUTES", "ComputeOptions", "compute_on", "device_lines", "device_usage", "make_compute"]

COMPUTES = ("inline", "cohort", "threads", "processes", "ray")
_LEAST = 100_000  # weights: a rule of thumb, below which an accelerator waits longer for its orders than it computes


@dataclass(frozen=True, slots=True)
class ComputeOptions:
    """Choose where training runs. The results are the same everywhere; on an accelerator, up to rounding."""

    name: str = "auto"
    """`auto`, `inline` (one job after the other), `cohort` (all waiting jobs as one batch), `threads`, `processes` (all
    CPUs of this host) or `ray` (a cluster). auto: cohort in a simulation, threads on a host. Short form: `--compute
    NAME`."""
    workers: int = 0
    """Number of threads, processes or Ray workers; 0: one thread, or one process or worker per CPU or accelerator."""
    device: str = "cpu"
    """`cpu`, `cuda`, `cuda:1`, `xpu` or `mps`: the device that trains and evaluates. `auto`: an accelerator if there is
    one, for large models and for many small ones. With processes and ray, the workers share all devices of a type."""
    address: str = ""
    """Address of the Ray cluster, such as auto or ray://host:10001; empty: start one on this host."""

    def __post_init__(self) -> None:
        require(self.workers >= 0, f"--compute.workers is {self.workers}; it must not be negative")
        single = self.name in ("inline", "cohort")
        require(not (single and self.workers), f"--compute.workers is for threads, processes and ray, not {self.name}")
        elsewhere = f"--compute.address is for ray, not {self.name}; add --compute ray"
        require(not self.address or self.name == "ray", elsewhere)


def make_compute(options: ComputeOptions, auto: str, sharers: int = 1) -> Compute:
    """Make the chosen backend. `auto`: the name that "auto" stands for. `sharers`: the processes that share its device.

    Raises ConfigError for an unknown name, and for a device that is not there, or that the backend cannot use.
    """
    name = auto if options.name == "auto" else options.name
    if name not in COMPUTES:
        raise unknown("--compute", name, ("auto", *COMPUTES))
    least = _LEAST if options.device == "auto" else 0
    if name == "ray":  # its devices are on other hosts
        from p2pfl.compute.cluster import Ray

        return Ray(options.address, options.workers, options.device, least)
    if options.device == "cpu":
        return _on_cpu(name, options.workers)
    from p2pfl.compute.accelerated import Accelerated
    from p2pfl.compute.spawned import DeviceProcesses
    from p2pfl.learn.training.accelerator import Accelerator, devices_of

    if not (devices := devices_of(options.device)):
        return _on_cpu(name, options.workers)
    if name == "processes":
        return DeviceProcesses([str(device) for device in devices], options.workers, least)
    return Accelerated(_on_cpu(name, options.workers), Accelerator(devices[0], sharers), least)


def compute_on(device: str, config: Config[Any], sharers: int = 1, field: str = "device") -> Compute | None:
    """The backend of a simulation on this device; None for the usual one. Raises ConfigError, which names `field`."""
    kind = config.shape.kind
    if device == "cpu" or (device == "auto" and not kind.trains):
        return None
    require(kind.trains, f"{field} is {device}, but {config.course.name} computes only on the CPU; leave it out")
    from p2pfl.learn.training.accelerator import devices_of

    devices_of(device, field)
    return make_compute(ComputeOptions(device=device), kind.compute, sharers)


def _on_cpu(name: str, workers: int) -> Compute:
    if name == "processes":
        from p2pfl.compute.processes import Processes

        return Processes(workers)
    if name == "cohort":
        from p2pfl.compute.cohort import CohortCompute

        return CohortCompute()
    return Threads(workers or 1) if name == "threads" else Inline()


def device_usage(compute: Compute | None, seconds: float) -> dict[str, object]:
    """The devices that a backend has used in a run of so many seconds, for report.json."""
    usages = getattr(compute, "usages", [])  # only the backends for accelerators have them
    if not usages:
        return {"device": "cpu"}
    peaks = [usage.peak_bytes for usage in usages if usage.peak_bytes is not None]
    return {
        "device": ", ".join(dict.fromkeys(usage.device for usage in usages)),
        "device_name": ", ".join(dict.fromkeys(usage.name for usage in usages)),
        "device_load": sum(usage.busy_seconds for usage in usages) / len(usages) / seconds,
        "device_peak_bytes": sum(peaks) if peaks else None,
        "device_workers": [asdict(usage) for usage in usages],
    }


def device_lines(usage: Mapping[str, Any]) -> list[str]:
    """The result of `device_usage` for people; nothing for the CPU."""
    if usage["device"] == "cpu":
        return []
    name, peak = usage["device_name"], usage["device_peak_bytes"]
    device = f"{usage['device']} ({name})" if name else usage["device"]
    memory = "" if peak is None else f", at most {peak / 1e6:,.1f} MB in use"
    lines = [f"{device}: busy {usage['device_load']:.0%} of the time{memory}"]
    if (parts := max(worker["batch_parts"] for worker in usage["device_workers"])) > 1:
        lines.append(f"note: batches were divided into {parts} parts to fit; a lower train.batch_size avoids this")
    return lines
