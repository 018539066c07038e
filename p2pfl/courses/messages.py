"""Names that programs import from here since the first release."""

from p2pfl.rounds.messages import MODEL, Evaluate, Finish, Finished, Rating, Score, Train, Update, number

__all__ = ["MODEL", "Evaluate", "Finish", "Finished", "Rating", "Score", "Train", "Update", "number"]
