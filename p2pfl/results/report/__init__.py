"""The report on one run, as a document that a study leader can print and hand in. Needs no torch."""
