"""Finds the structure of an expression or a formula, with the precedence that R gives its operators.

It gives no meaning to anything. The text may come from a peer, so its length and its depth have limits.
"""

import re
from dataclasses import dataclass, replace
from itertools import accumulate

from p2pfl.errors import ConfigError, require

__all__ = ["MAX_LENGTH", "NUMBER", "Syntax", "check_depth", "checked_tokens", "phrase_of", "words_of"]

MAX_LENGTH = 20_000
NUMBER = r"(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?L?"
_WORD = rf"""`(?:[^`]|``)+`|'(?:[^']|'')*'|"(?:[^"]|"")*"|{NUMBER}(?![\w.])|(?:splines::|survival::)?[\w.]+"""
_TOKEN = re.compile(rf"(?P<word>{_WORD})|(?P<sign>[<>=!]=|\*\*|%(?:in|/)?%|[-+*/^<>=!&|()\[\]{{}},:~])|\S")
_MAX_TOKENS, _MAX_BRACKETS, _MAX_DEPTH = 2500, 20, 120
_SPLIT = "shorten it, or give its parts names in data.derive"
_SYNONYMS = {"and": "&", "or": "|", "not": "!", "in": "in", "**": "^"}
_PRECEDENCE = {
    "~": 0, "|": 1, "&": 2, "!": 3, "==": 4, "!=": 4, "<": 4, "<=": 4, ">": 4, ">=": 4, "in": 4, "not-in": 4,
    "+": 5, "-": 5, "*": 6, "/": 6, "%in%": 7, "%%": 7, "%/%": 7, ":": 8, "sign": 9, "^": 10,
}  # fmt: skip
_CLOSING = {"(": ")", "[": "]", "{": "}"}
_FIXES = {
    "=": "compare with ==",
    "&": "join conditions with a single &",
    "|": "join conditions with a single |",
    "[": "choose rows with data.where, or values with ifelse(test, yes, no)",
    "%": "write %% for a remainder, and x %in% c(1, 2) for a choice",
    "$": "write the name of the column alone",
}


@dataclass(frozen=True, slots=True, eq=False)
class Syntax:
    """A word, or some phrases that an operator, a function or a bracket holds together."""

    kind: str
    """An operator, an opening bracket, "word" or "call"."""
    text: str
    """As it was written."""
    parts: tuple[Syntax, ...] = ()
    function: str = ""
    keyword: str = ""
    """Of an argument: the name before its =."""

    def bare(self) -> Syntax:
        """The phrase without the round brackets that only group it."""
        groups = self.kind == "(" and len(self.parts) == 1 and not self.text[:-1].rstrip().endswith(",")
        return self.parts[0].bare() if groups else self


def words_of(text: str) -> list[str]:
    """The words and signs of a text."""
    return [each[0] for each in _TOKEN.finditer(text)]


def check_depth(depth: int) -> None:
    """Raise ConfigError before a walk through a phrase gets too deep for Python."""
    require(depth <= _MAX_DEPTH, f"has more than {_MAX_DEPTH} operations within each other; {_SPLIT}")


def phrase_of(text: str, like: str, most: int = _MAX_TOKENS) -> Syntax:
    """The structure of a text with at most so many words and signs. Raises ConfigError, with `like` as an example.

    >>> [each.text for each in phrase_of("-a^2 + b %in% 1:3", "").parts]
    ['-a^2', 'b %in% 1:3']
    """
    return _Parser(text, checked_tokens(text, most), like).whole()


def checked_tokens(text: str, most: int = _MAX_TOKENS) -> list[re.Match[str]]:
    """The words and signs of a text. Raises ConfigError if it is too long or too deep for a parser to see it."""
    require(len(text) <= MAX_LENGTH, f"has more than {MAX_LENGTH:,} characters; {_SPLIT}")
    tokens = list(_TOKEN.finditer(text))
    depths = accumulate((each[0] in _CLOSING) - (each[0] in _CLOSING.values()) for each in tokens)
    require(max(depths, default=0) <= _MAX_BRACKETS, f"has more than {_MAX_BRACKETS} levels of brackets; {_SPLIT}")
    require(len(tokens) <= most, f"has more than {most:,} words and signs; {_SPLIT}")
    for token in tokens:
        fix = _FIXES.get(token[0], "write texts in 'quotes', and odd names in `backticks`")
        is_known = token.lastgroup is not None and not token[0].startswith("__")
        require(is_known, f"has {token[0][:40]!r}, which is not allowed; {fix}")
    return tokens


class _Parser:
    """V. R. Pratt: "Top down operator precedence", 1973."""

    def __init__(self, text: str, tokens: list[re.Match[str]], like: str) -> None:
        self._text = text
        self._tokens = tokens
        self._like = like
        self._at = 0

    def whole(self) -> Syntax:
        found = self._phrase(0, 0)
        if self._at < len(self._tokens):
            raise self._stumble()
        return found

    def _next(self, ahead: int = 0) -> str:
        at = self._at + ahead
        token = self._tokens[at][0] if at < len(self._tokens) else ""
        return _SYNONYMS.get(token.lower(), token)

    def _since(self, start: int) -> str:
        return self._text[self._tokens[start].start() : self._tokens[self._at - 1].end()]

    def _stumble(self) -> ConfigError:
        fix = _FIXES.get(self._next(), f"write it like {self._like}")
        return ConfigError(f"has {self._text[:60]!r}, which cannot be read; {fix}")

    def _infix(self) -> str:
        """The operator that comes next, if any."""
        sign = self._next()
        if sign == "!" and self._next(1) == "in":
            return "not-in"
        return sign if sign in _PRECEDENCE and sign not in ("!", "sign") else ""

    def _phrase(self, lowest: int, depth: int) -> Syntax:
        """Read on until an operator has a precedence below `lowest`."""
        check_depth(depth)
        start = self._at
        left = self._operand(depth)
        while (sign := self._infix()) and (level := _PRECEDENCE[sign]) >= lowest:
            self._at += 2 if sign == "not-in" else 1
            right = self._phrase(level if sign == "^" else level + 1, depth + 1)
            if level == _PRECEDENCE["=="] == _PRECEDENCE.get(left.kind):
                raise ConfigError(f"has {self._since(start)[:60]!r}, which compares twice; write a < x & x < b")
            earlier = left.parts if left.kind == sign and sign in ("&", "|") else (left,)
            left = Syntax(sign, self._since(start), (*earlier, right))
        return left

    def _operand(self, depth: int) -> Syntax:
        start = self._at
        sign = self._next()
        if sign in ("!", "-", "+"):
            self._at += 1
            inner = self._phrase(_PRECEDENCE["!" if sign == "!" else "sign"], depth + 1)
            return Syntax(sign, self._since(start), (inner,))
        if sign in _CLOSING:
            items = self._items(depth, named=False)
            return Syntax(sign, self._since(start), items)
        if not sign or self._tokens[start].lastgroup != "word":
            raise self._stumble()
        word = self._tokens[start][0]
        self._at += 1
        if self._next() != "(":
            return Syntax("word", word)
        items = self._items(depth, named=True)
        return Syntax("call", self._since(start), items, function=word.rpartition("::")[2])

    def _items(self, depth: int, *, named: bool) -> tuple[Syntax, ...]:
        """The phrases between two brackets."""
        closing = _CLOSING[self._next()]
        self._at += 1
        items = []
        while self._next() != closing:
            keyword = ""
            if named and self._next(1) == "=":
                keyword = self._next()
                self._at += 2
            items.append(replace(self._phrase(0, depth + 1), keyword=keyword))
            if self._next() == ",":
                self._at += 1
            elif self._next() != closing:
                raise self._stumble()
        self._at += 1
        return tuple(items)
