"""How an agent is called. `services/agent_client.py` is kbpg's side.

Each call is one process: `PROGRAM COMMAND ARGUMENT...`, with the rest of the request as JSON on standard input.
It prints any number of `PROGRESS` lines, and ends in one of three ways:

- Exit status 0: the last line is the reply, as JSON.
- Exit status 1: a `STATUS` line has the `Failure`. Standard error repeats its message, for people and shell scripts.
- Exit status 2: standard error reports an `UNKNOWN_COMMAND`.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields
from typing import Any, ClassVar, Generic, Self, TypeVar, get_args, get_type_hints

from kbpg.on_host.codec import FormatError, from_json, to_json

PROGRESS = "kbpg-progress:"
STATUS = "kbpg-status:"
"""Followed by `READY`, or by a `Failure`."""
READY = "ready"
UNKNOWN_COMMAND = "invalid choice"
MAX_DETAIL = 40
Reply = TypeVar("Reply", covariant=True)


# --- Requests ---


@dataclass(frozen=True)
class Request(Generic[Reply]):
    """A call that returns a `Reply`. A subclass with fields is a frozen dataclass."""

    command: ClassVar[str]
    arguments: ClassVar[tuple[str, ...]] = ()
    """The fields on the command line, which must hold no secret: a string as it is, a bool as a flag, others as JSON.

    The remaining fields are on standard input: a single one as its value, and several as an object.
    """
    timeout: ClassVar[float]
    """Seconds until the host kills the call."""

    def argv(self) -> list[str]:
        words = [self.command]
        for name in self.arguments:
            value = getattr(self, name)
            if isinstance(value, str):
                words.append(value)
            elif not isinstance(value, bool):
                words.append(_dumps(value))
            elif value:
                words.append(_flag(name))
        return words

    def stdin(self) -> bytes:
        match self._stdin_fields():
            case []:
                return b""
            case [name]:
                return _dumps(getattr(self, name)).encode()
            case names:
                return _dumps({name: getattr(self, name) for name in names}).encode()

    @classmethod
    def parse(cls, words: Sequence[str], read_stdin: Callable[[], str | bytes]) -> Self:
        """Reverse `argv` and `stdin`, given the words after the command. Raises `ValueError`."""
        values = cls._parse_arguments(words)
        names = cls._stdin_fields()
        if len(names) == 1:
            values[names[0]] = json.loads(read_stdin())
        elif names:
            values |= json.loads(read_stdin())
        return from_json(cls, values)

    @classmethod
    def parse_reply(cls, value: object) -> Reply:
        """Raises `FormatError`."""
        generic_base = vars(cls)["__orig_bases__"][0]
        reply_type: type[Reply] = get_args(generic_base)[0]
        return from_json(reply_type, value)

    @classmethod
    def handled_by(cls, function: Callable[[Self], Reply]) -> Handler:
        """Pair this request with its implementation, in a way that lets mypy check the function's signature."""
        return Handler(cls, function)

    @classmethod
    def _stdin_fields(cls) -> list[str]:
        return [field.name for field in fields(cls) if field.name not in cls.arguments]

    @classmethod
    def _parse_arguments(cls, words: Sequence[str]) -> dict[str, object]:
        types = get_type_hints(cls)
        remaining = list(words)
        values: dict[str, object] = {}
        for name in cls.arguments:
            if types[name] is bool:
                values[name] = _flag(name) in remaining
                remaining = [word for word in remaining if word != _flag(name)]
            elif remaining:
                word = remaining.pop(0)
                values[name] = word if types[name] is str else json.loads(word)
        if remaining:
            raise FormatError(f"too many arguments for {cls.command}")
        return values


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def _dumps(value: object) -> str:
    return json.dumps(to_json(value))


# --- Errors ---


@dataclass(frozen=True)
class Failure:
    message: str
    detail: Sequence[str] = ()
    hint: str | None = None


class AgentError(Exception):
    """An expected failure, which kbpg reports to the user."""

    def __init__(self, message: str, detail: Sequence[str] = (), hint: str | None = None) -> None:
        super().__init__(message)
        self.hint = hint
        self.detail = list(detail[:MAX_DETAIL])
        if len(detail) > MAX_DETAIL:
            self.detail.append(f"… and {len(detail) - MAX_DETAIL} more")


def describe_error(error: Exception, expected: tuple[type[Exception], ...] = ()) -> str:
    """Return an error as one line. That of an unexpected error begins with its type."""
    if isinstance(error, OSError) and error.strerror:
        return f'could not access "{error.filename}": {error.strerror}' if error.filename else error.strerror
    text = " ".join(str(error).split())
    if not text:
        return type(error).__name__
    return text if isinstance(error, (AgentError, OSError, *expected)) else f"{type(error).__name__}: {text}"


# --- The agent's side ---


class Handler:
    """Create one with `Request.handled_by`."""

    def __init__(self, request_type: type[Request[Any]], function: Callable[[Any], object]) -> None:
        self.request_type = request_type
        self.function = function


def by_command(*handlers: Handler) -> dict[str, Handler]:
    return {handler.request_type.command: handler for handler in handlers}


def dispatch(handlers: dict[str, Handler], expected_errors: tuple[type[Exception], ...] = ()) -> int:
    """Answer the request of this process, and return its exit status."""
    command, *words = sys.argv[1:] or [""]
    handler = handlers.get(command)
    if handler is None:
        print(f"{UNKNOWN_COMMAND}: {command!r} (choose from {', '.join(handlers)})", file=sys.stderr)
        return 2
    try:
        reply = handler.function(handler.request_type.parse(words, sys.stdin.read))
    except AgentError as error:
        return _fail(Failure(describe_error(error), error.detail, error.hint))
    except Exception as error:  # noqa: BLE001 (kbpg shows this line to the user)
        return _fail(Failure(describe_error(error, expected_errors)))
    print(_dumps(reply), flush=True)
    return 0


def _fail(failure: Failure) -> int:
    print(STATUS + _dumps(failure), flush=True)
    print(failure.message, file=sys.stderr)
    return 1


def report_progress(message: str) -> None:
    with suppress(OSError):  # kbpg was interrupted, and the work continues
        print(PROGRESS + json.dumps(message), flush=True)


def await_signal() -> bool:
    """Report `READY`, and wait for a line on standard input. Return False if kbpg closes it instead."""
    print(STATUS + READY, flush=True)
    return bool(sys.stdin.readline())
