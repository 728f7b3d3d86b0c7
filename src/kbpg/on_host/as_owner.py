"""Change a table from a superuser's session, with only its owner's privileges. See docs/application-code.md."""

from __future__ import annotations


def as_owner(owner: str, body: str) -> str:
    """Return SQL for one transaction, which runs the `body` of an SQL function as the quoted role.

    A function can undo SET ROLE, and can leave settings and deferred triggers behind a SECURITY DEFINER function.
    REFRESH is a security-restricted operation, in which PostgreSQL prevents both.
    """
    return (
        "create schema kbpg_as_owner; "
        f"create function kbpg_as_owner.run() returns void language sql {body}; "
        f"alter function kbpg_as_owner.run owner to {owner}; "
        "create materialized view kbpg_as_owner.once as select kbpg_as_owner.run() is null with no data; "
        f"alter table kbpg_as_owner.once owner to {owner}; "
        "refresh materialized view kbpg_as_owner.once; "
        "drop schema kbpg_as_owner cascade"
    )
