"""Further cases for Hugging Face's `Trainer`: refusals, lost files, and further evaluations."""

import logging
import shutil
import signal

import pytest

from p2pfl.errors import ConfigError
from p2pfl.integrations import exchange
from tests.integrations import test_rounds
from tests.integrations.deciding import HELD_OUT, RATE, ROUNDS, Script, Start
from tests.integrations.test_rounds import ScriptedGroup, alone

pytestmark = test_rounds.pytestmark

STOPPING = Script(stops_early=True, keeps_best=True)
SITE = 1  # alone, its best round is the second, and it stops after the fourth


class Failing(Start):
    def reach(self, number, place):
        if self.killed_at == (number, place):
            raise OSError("the power is gone")


def trainer_of(folder, group, script=STOPPING, fails_at=None, arguments=None, **options):
    from p2pfl.integrations.transformers import FederatedCallback
    from tests.integrations import deciding_transformers

    callback = FederatedCallback(group, **{"metrics": ["eval_loss"] if script.monitors else []} | options)
    start = Failing(script, SITE, folder / "out", killed_at=fails_at)
    return deciding_transformers.trainer_of(start, callback, **arguments or {})


def outcome(trainer, resumes=None):
    trainer.train(resumes)
    return trainer.model.level.item(), trainer.state.best_metric, trainer.state.global_step


def test_the_kept_round_needs_no_checkpoint_and_an_evaluation_at_the_start_does_not_count(tmp_path):
    whole = outcome(trainer_of(tmp_path / "whole", alone(tmp_path / "whole")()))
    group = alone(tmp_path)
    with pytest.raises(OSError, match="gone"):
        trainer_of(tmp_path, group(), fails_at=(2, "training")).train()
    shutil.rmtree(tmp_path / "out")
    restarted = trainer_of(tmp_path, group(), arguments={"eval_on_start": True})
    assert outcome(restarted) == whole
    assert restarted.state.best_model_checkpoint is None


def test_a_restart_from_a_checkpoint_and_one_after_the_end_keep_the_best(tmp_path):
    whole = outcome(trainer_of(tmp_path / "whole", alone(tmp_path / "whole")()))
    group = alone(tmp_path)
    with pytest.raises(OSError, match="gone"):
        trainer_of(tmp_path, group(), fails_at=(3, "training")).train()
    assert outcome(trainer_of(tmp_path, group()), resumes=True) == whole
    late = trainer_of(tmp_path, group())
    assert outcome(late)[:2] == whole[:2]
    assert [each.name for each in (tmp_path / "out").iterdir()] == ["checkpoint-8"]
    assert late.state.best_model_checkpoint == str(tmp_path / "out/checkpoint-8")


@pytest.mark.parametrize(("number", "resumes"), [(0, False), (1, False), (1, True)])
def test_an_error_between_the_mean_and_the_save_costs_no_decision(number, resumes, tmp_path):
    group = alone(tmp_path)
    with pytest.raises(OSError, match="gone"):
        trainer_of(tmp_path, group(), fails_at=(number, "scored")).train()
    restarted = trainer_of(tmp_path, group())
    level, score, _ = outcome(restarted, resumes)
    best = 1 - (1 - 2 * RATE) ** 8
    assert (level, score) == pytest.approx((best, (best - HELD_OUT[SITE]) ** 2), abs=1e-5)
    assert restarted.state.best_model_checkpoint is not None


def test_a_checkpoint_of_the_replayed_round_still_gives_the_model_of_the_best_score(tmp_path):
    """The trainer has counted that round's steps already, so the later rounds are shorter."""
    group = alone(tmp_path)
    with pytest.raises(OSError, match="gone"):
        trainer_of(tmp_path, group(), fails_at=(0, "scored")).train()
    level, score, _ = outcome(trainer_of(tmp_path, group()), resumes=True)
    assert score == pytest.approx((level - HELD_OUT[SITE]) ** 2, abs=1e-6)


def test_a_signal_that_the_script_only_notes_leaves_early_stopping_a_decision(tmp_path):
    trainer = trainer_of(tmp_path, alone(tmp_path)())
    trainer.model.register_forward_hook(lambda *_: signal.raise_signal(signal.SIGTERM))
    noted = []
    former = signal.signal(signal.SIGTERM, own := lambda number, _: noted.append(number))
    try:
        assert outcome(trainer)[2] == 16
        assert signal.getsignal(signal.SIGTERM) is own
    finally:
        signal.signal(signal.SIGTERM, former)
    assert noted


def test_a_site_that_has_missed_a_round_begins_its_patience_anew(tmp_path):
    """For all that it knows, that round was the best."""

    class Worsening(ScriptedGroup):
        def average(self, tree, weight=1, *, name=""):
            return {"eval_loss": len(self.weights)}

        def finish(self):
            self.rounds_at_finish = len(self.weights)

    group = Worsening(0, 1, 3, 4, 5, count=ROUNDS)
    trainer_of(tmp_path, group, Script(stops_early=True)).train()
    assert group.rounds_at_finish == 4


def test_each_round_has_one_evaluation(tmp_path):
    trainer = trainer_of(tmp_path, alone(tmp_path)(), Script(keeps_best=True, evaluates_each_step=True))
    modes = []
    trainer.model.register_forward_hook(lambda model, *_: modes.append(model.training))
    trainer.train()
    assert modes.count(False) == ROUNDS


def test_a_save_without_the_callbacks_goes_on_without_a_word(tmp_path, monkeypatch, caplog):
    group = alone(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(exchange.TrainerSetup, "state", None)
        with pytest.raises(OSError, match="gone"):
            trainer_of(tmp_path, group(), Script(), (2, "training"), local=[{"count": 7}]).train()
    own = {"count": 0}
    caplog.clear()
    trainer_of(tmp_path, group(), Script(), local=[own]).train()
    assert own == {"count": 7}
    assert [each.message for each in caplog.records if each.levelno >= logging.WARNING and "p2pfl" in each.name] == []


def test_a_site_without_validation_rows_is_told_before_it_trains(tmp_path):
    trainer = trainer_of(tmp_path, ScriptedGroup(0))
    trainer.eval_dataset = []
    with pytest.raises(ConfigError, match=r"^eval_dataset"):
        trainer.train()
    assert trainer.state.global_step == 0


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"metrics": []}, "without a mask"),
        ({"metrics": [], "overlap": True}, "load_best_model_at_end"),
        ({"arguments": {"eval_delay": 2}}, "eval_delay"),
    ],
)
def test_a_monitor_that_cannot_work_is_refused_before_the_training(options, field, tmp_path):
    trainer = trainer_of(tmp_path, alone(tmp_path)(), **options)
    with pytest.raises(ConfigError, match=field):
        trainer.train()
    assert trainer.state.global_step == 0


def test_a_given_weight_replaces_the_examples(tmp_path):
    group = ScriptedGroup(*range(ROUNDS), count=ROUNDS)
    trainer_of(tmp_path, group, Script(), weight=120).train()
    assert group.weights == [120] * ROUNDS
