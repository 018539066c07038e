"""The parts that a course on tables brings: preparation, terms, report and predictor. See course/kinds.py."""
