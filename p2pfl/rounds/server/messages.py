"""The public import path of rounds/messages.py."""

from p2pfl.rounds.messages import MODEL, Evaluate, Finish, Finished, Rating, Score, Train, Update, number

__all__ = ["MODEL", "Evaluate", "Finish", "Finished", "Rating", "Score", "Train", "Update", "number"]
