"""Generates instructions to try language models with: messages to four restaurants, and the booking in each."""

import random
from collections.abc import Sequence

__all__ = ["bookings"]

_TASK = "Answer as: name, guests, day"
_NAMES = "Ada Ben Carla David Elif Farid Grace Hugo Ines Jon Kim Lena Mario Nora Omar Paul Rosa Sam Tara Victor"
_TEST_NAMES = "Alice Boris Chen Diana Emil Fatima George Hana Ivan Julia Leo Maya"
_GUESTS = ("two", "three", "four", "five", "six", "seven", "eight", "nine")
_DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
_WORDINGS = {
    "bistro": ("A table for {guests} on {day}, please. {name}", "{name} here. We are {guests} on {day}, not {other}."),
    "diner": ("This is {name}. Can {guests} of us come on {day}?", "Not {other} but {day}: {guests} seats for {name}."),
    "grill": ("On {day}, {name} needs {guests} seats.", "Move {name} from {other} to {day}, {guests} people."),
    "tavern": ("Book {day} for {guests}, in the name of {name}.", "{other} is out, so {day} for {guests}. {name}"),
}
_TEST_WORDINGS = (
    "Is there room for {guests} next {day}? Regards, {name}",
    "My name is {name}, and our party of {guests} arrives on {day}.",
    "{name} wants {day} instead of {other}, with {guests} guests in all.",
    "We cannot make {other}. Please put {name} down for {guests} on {day}.",
)


def bookings() -> tuple[list[dict[str, str]], list[dict[str, str]]]:
    """Examples for training and for testing, always the same. The two share no name and no wording."""
    rng = random.Random(0)
    train = [_booking(rng, place, each, _NAMES.split()) for place, own in _WORDINGS.items() for each in own * 40]
    test = [_booking(rng, place, each, _TEST_NAMES.split()) for place in _WORDINGS for each in _TEST_WORDINGS * 3]
    return train, test


def _booking(rng: random.Random, restaurant: str, wording: str, names: Sequence[str]) -> dict[str, str]:
    name, guests, (day, other) = rng.choice(names), rng.choice(_GUESTS), rng.sample(_DAYS, 2)
    prompt = wording.format(name=name, guests=guests, day=day, other=other)
    return {"system": _TASK, "prompt": prompt, "answer": f"{name}, {guests}, {day}", "restaurant": restaurant}
