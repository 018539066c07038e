"""Proposes settings from earlier results, with Optuna's tree-structured Parzen estimator or Gaussian process.

J. Bergstra, R. Bardenet, Y. Bengio, B. Kégl: "Algorithms for Hyper-Parameter Optimization", NeurIPS 2011,
https://papers.nips.cc/paper/4443-algorithms-for-hyper-parameter-optimization. T. Akiba et al.: "Optuna: A
Next-generation Hyperparameter Optimization Framework", KDD 2019, https://arxiv.org/abs/1907.10902. J. Snoek,
H. Larochelle, R. Adams: "Practical Bayesian Optimization of Machine Learning Algorithms", NeurIPS 2012,
https://arxiv.org/abs/1206.2944. Deviation: Optuna fits the kernel's parameters, and does not integrate over them.
"""

import warnings
from collections.abc import Sequence
from importlib.util import find_spec
from random import Random
from typing import Any

from p2pfl.course.tuning.space import Choices, Point, Space
from p2pfl.errors import MissingPackage, needs_package, pip_install

__all__ = ["GaussianProcessGuide", "Tpe"]


class Tpe:
    """Proposes points of a space. A proposal depends only on the seed and on the reported results."""

    def __init__(self, space: Space, seed: int, scheduler: str = "tpe") -> None:
        """Raises MissingPackage without Optuna, in the name of `scheduler`."""
        with needs_package(f"--scheduler {scheduler}", "optuna>=4"):
            import optuna  # noqa: PLC0415 - optional, and slow
        optuna.logging.set_verbosity(optuna.logging.WARNING)
        self._optuna: Any = optuna  # Any: Optuna may be missing when types are checked
        self._space = space
        self._seed = seed
        self._random_trials = 0 if scheduler == "bohb" else 10  # bohb decides that for each rung

    def propose(self, trial: int, told: Sequence[tuple[Point, float | None]]) -> Point:
        """Propose the point of a trial; see `Guide`."""
        optuna, places = self._optuna, {name: self._distribution(name) for name in self._space}
        sampler = self._sampler(Random(f"{self._seed}/tuning/{trial}").getrandbits(32))
        study = optuna.create_study(direction="maximize", sampler=sampler)
        worst = min((merit for _, merit in told if merit is not None), default=0.0)
        for point, merit in told:
            given = {name: self._index(name, value) for name, value in point.items()}
            known = {name: places[name] for name in given}
            value = worst if merit is None else merit
            study.add_trial(optuna.trial.create_trial(params=given, distributions=known, value=value))
        found = study.ask(places).params
        return {
            name: some.values[found[name]] if isinstance(some, Choices) else some.rounded(found[name])
            for name, some in self._space.items()
        }

    def _sampler(self, seed: int) -> Any:
        return self._optuna.samplers.TPESampler(seed=seed, n_startup_trials=self._random_trials)

    def _distribution(self, name: str) -> Any:
        some, kinds = self._space[name], self._optuna.distributions
        if isinstance(some, Choices):
            return kinds.CategoricalDistribution(range(len(some.values)))
        kind = kinds.IntDistribution if some.is_whole else kinds.FloatDistribution
        return kind(some.low, some.high, log=some.is_log)

    def _index(self, name: str, value: Any) -> Any:
        """The value as Optuna needs it: listed values are replaced by their index."""
        some = self._space[name]
        return some.values.index(value) if isinstance(some, Choices) else value


class GaussianProcessGuide(Tpe):
    """Proposes the point with the highest expected improvement under a Gaussian process."""

    def __init__(self, space: Space, seed: int) -> None:
        """Raises MissingPackage without Optuna or SciPy."""
        super().__init__(space, seed, "gp")
        if find_spec("scipy") is None:
            raise MissingPackage("--scheduler gp", pip_install("scipy"))

    def _sampler(self, seed: int) -> Any:
        with warnings.catch_warnings(action="ignore", category=self._optuna.exceptions.ExperimentalWarning):
            return self._optuna.samplers.GPSampler(seed=seed)
