"""Tells from the name of a column whether it has ids, and whose. No cell is read, so all sites agree."""

import re

__all__ = ["FEWEST_PATIENTS", "MAYBE_PERSON", "OF_PERSON", "names_patients", "words_of"]

_PATIENT = "patient|pat|person|u?subj(ect)?|participant|respondent|proband|donor"
_WHO = f"({_PATIENT}|customer|client|user|employee|student)"
_KEY = "(ids?|no|nr|nbr|num|number|code|key|index|uuid|identifier|name)"
_SHORT = "mrn|pid|ptid|ssn"
_OF_PATIENT = re.compile(rf"(.* )?(({_PATIENT}) ?{_KEY}|{_SHORT})|{_PATIENT}")

FEWEST_PATIENTS = 10
"""With fewer natural ids, a share of them cannot be held out. The table may then be that of one person."""
OF_PERSON = re.compile(rf"(.* )?({_WHO} ?{_KEY}|{_SHORT})")
MAYBE_PERSON = re.compile(rf"{_WHO}|(full |first |last |sur)?name|e ?mail")  # may also be a flag, a score or a topic


def words_of(name: str) -> str:
    """The words of a column's name in small letters, with spaces between them."""
    return " ".join(re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))


def names_patients(name: str) -> bool:
    """Whether a column of ids names the people of a study. Clients and users are often the nodes themselves.

    >>> [names_patients(name) for name in ("PatientNo", "subject", "client_id", "patient_group")]
    [True, True, False, False]
    """
    return _OF_PATIENT.fullmatch(words_of(name)) is not None
