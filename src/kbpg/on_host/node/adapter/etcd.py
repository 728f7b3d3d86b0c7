"""Keep an error from an etcd member from counting as the loss of the leader lock.

Patroni tries another member only if it cannot connect, or for a few error codes. After any other error it stops the
primary at once, without failsafe mode. A member that is shutting down returns such errors.

These hooks turn them into the connection failures that Patroni already handles, so its deadlines apply unchanged.
None of them reports a renewal, so only etcd's confirmation or failsafe mode feeds the watchdog.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from etcd import EtcdException
from patroni.dcs import ReturnFalseException
from patroni.dcs.etcd3 import (
    AuthNotEnabled,
    AuthOldRevision,
    Etcd3,
    Etcd3Client,
    Etcd3Error,
    InvalidAuthToken,
    LeaseNotFound,
    PermissionDenied,
    UserEmpty,
)
from patroni.utils import Retry
from urllib3.response import HTTPResponse

from kbpg.on_host.node.adapter.patching import HookSet
from kbpg.on_host.node.adapter.release import IS_BEFORE_5

HOOKS = HookSet()

LOGIN_PATH = "/auth/authenticate"
TOKEN_REJECTIONS = (AuthOldRevision, InvalidAuthToken, PermissionDenied, UserEmpty)
"""Patroni logs in again after these."""
NO_SPACE = "mvcc: database space exceeded"
"""Every member rejects writes with this during the alarm NOSPACE. Leases can still be renewed."""

Send = Callable[..., HTTPResponse]


class MemberFailure(ConnectionError):
    """A member has responded, but neither with a result nor with a refusal that another member would repeat."""


def _should_log_in_again(retry: Retry, url: str) -> bool:
    """Return false each second time, when the member has also rejected a new token. `retry` spans one operation."""
    rejected: set[str] = vars(retry).setdefault("kbpg_rejected", set())
    rejected ^= {url}
    return url in rejected


def _is_left_to_patroni(error: Exception, retry: Retry, url: str) -> bool:
    if url.endswith(LOGIN_PATH):
        return isinstance(error, AuthNotEnabled)
    if isinstance(error, TOKEN_REJECTIONS):
        return _should_log_in_again(retry, url)
    return isinstance(error, LeaseNotFound) or NO_SPACE in str(error)


def _check_response(client: Etcd3Client, response: HTTPResponse, retry: Retry, url: str) -> None:
    try:
        body = client._handle_server_response(response)
    except EtcdException as error:
        if _is_left_to_patroni(error, retry, url):
            return
        raise MemberFailure(str(error)) from error
    # A keepalive is a stream, whose errors can have status 200. Patroni would conclude that the lease has expired.
    if "header" not in body and "result" not in body:
        raise MemberFailure(f"the response has no result: {body.get('error')}")


@HOOKS.replaces(Etcd3Client, Etcd3Client._do_http_request)  # type: ignore[arg-type]  # kwargs could name self
def try_members(
    client: Etcd3Client,
    original: Callable[..., Any],
    /,
    retry: Retry | None,
    machines_cache: list[str],
    request_executor: Send,
    method: str,
    path: str,
    fields: dict[str, Any] | None = None,
    **kwargs: Any,
) -> Any:
    """Patroni sends a request without `retry` only once, and no such request decides about the lock."""
    if retry is None:
        return original(retry, machines_cache, request_executor, method, path, fields, **kwargs)

    def send_and_check(verb: str, url: str, **options: Any) -> HTTPResponse:
        response = request_executor(verb, url, **options)
        _check_response(client, response, retry, url)
        return response

    return original(retry, machines_cache, send_and_check, method, path, fields, **kwargs)


if IS_BEFORE_5:

    @HOOKS.replaces(Etcd3, Etcd3._do_refresh_lease)
    def refresh_lease(
        store: Etcd3,
        original: Callable[[bool, Retry | None], bool],
        force: bool = False,
        retry: Retry | None = None,
    ) -> bool:
        """Older releases do not log in again if a keepalive is rejected."""
        return bool(store._client.handle_auth_errors(lambda _, retry: original(force, retry), retry=retry))


@HOOKS.replaces(Etcd3, Etcd3._run_and_handle_exceptions)
def request_lock(
    _: Etcd3, original: Callable[..., Any], /, method: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    """Patroni renews and acquires the lock through this. `Etcd3Error` means to it that the store is unreachable."""
    try:
        return original(method, *args, **kwargs)
    except ReturnFalseException as failure:
        error = failure.__context__
        if isinstance(error, LeaseNotFound):
            raise
        raise Etcd3Error(error) from error
