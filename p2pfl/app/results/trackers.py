"""The former import path of app/runs/tracker_export.py."""

from p2pfl.app.runs.tracker_export import ENDED, _MLflow, _TensorBoard, _WandB, follow, params_of, points_of

__all__ = ["ENDED", "_MLflow", "_TensorBoard", "_WandB", "follow", "params_of", "points_of"]
