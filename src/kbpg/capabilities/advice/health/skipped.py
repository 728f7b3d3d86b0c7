"""Count the statements that could not be checked, by reason."""

from collections import defaultdict
from collections.abc import Iterator

import psycopg
from psycopg import errors

from kbpg.capabilities.advice.health.model import Note
from kbpg.capabilities.advice.services.workload import Statement
from kbpg.engine.transport.sql import short_error_message

_NEEDS_LITERALS = "not valid SQL without the literals"
_UNKNOWN_TYPE = "the type of a parameter cannot be inferred"
_UNKNOWN_OBJECT = "an object is temporary, was dropped, or is not in the role's search_path"
_REASONS: dict[type[psycopg.Error], str] = {
    errors.SyntaxError: _NEEDS_LITERALS,
    errors.GroupingError: _NEEDS_LITERALS,
    errors.InvalidColumnReference: _NEEDS_LITERALS,
    errors.AmbiguousFunction: _UNKNOWN_TYPE,
    errors.AmbiguousParameter: _UNKNOWN_TYPE,
    errors.DatatypeMismatch: _UNKNOWN_TYPE,
    errors.IndeterminateDatatype: _UNKNOWN_TYPE,
    errors.UndefinedFunction: "no function or operator matches the inferred types",
    errors.InvalidSchemaName: _UNKNOWN_OBJECT,
    errors.UndefinedColumn: _UNKNOWN_OBJECT,
    errors.UndefinedTable: _UNKNOWN_OBJECT,
    errors.InsufficientPrivilege: "permission denied",
    errors.LockNotAvailable: "a table is locked",
    errors.QueryCanceled: "planning timed out",
}


class SkippedStatements:
    """`outcome` completes "2 statements …". The first statement with each reason is its example."""

    def __init__(self, database: str, outcome: str) -> None:
        self._database = database
        self._outcome = outcome
        self._by_reason: dict[str, list[Statement]] = defaultdict(list)

    def add(self, statement: Statement, reason: str) -> None:
        self._by_reason[reason].append(statement)

    def add_error(self, statement: Statement, error: psycopg.Error) -> None:
        self.add(statement, _REASONS.get(type(error)) or short_error_message(error))

    def notes(self) -> Iterator[Note]:
        for reason, statements in self._by_reason.items():
            count = "1 statement" if len(statements) == 1 else f"{len(statements)} statements"
            seconds = sum(each.seconds for each in statements)
            text = f"{count} ({seconds:,.1f} s in total) {self._outcome}: {reason}"
            yield Note(self._database, text, example=statements[0].excerpt)
