"""Signed S3 requests, for what pgBackRest has no command for. They use its configuration."""

from __future__ import annotations

import base64
import hashlib
import hmac
import ssl
from collections.abc import Mapping
from contextlib import closing
from datetime import UTC, datetime
from http import HTTPStatus
from http.client import HTTPS_PORT, HTTPException, HTTPSConnection
from urllib.parse import quote

from kbpg.on_host.protocol import AgentError, describe_error

TIMEOUT = 15.0
MAX_RESPONSE = 1 << 16
ALGORITHM = "AWS4-HMAC-SHA256"


class S3Error(AgentError):
    def __init__(self, request: str, status: int, body: str) -> None:
        super().__init__(f"{request} failed with HTTP status {status}")
        self.status = status
        self.body = body


def request(options: Mapping[str, str], method: str, file: str, query: str = "", body: bytes = b"") -> str:
    """Return the response for a file of the repository with these `options`. Raises `AgentError`."""
    server = options["s3-endpoint"]
    port = int(options.get("storage-port", HTTPS_PORT))
    path = quote(f"{options['path']}/{file}")
    if options["s3-uri-style"] == "path":
        path = f"/{options['s3-bucket']}{path}"
    else:
        server = f"{options['s3-bucket']}.{server}"
    headers = {
        "content-md5": base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode(),
        "host": server,  # without the port, as pgBackRest sends it
        "x-amz-content-sha256": hashlib.sha256(body).hexdigest(),
        "x-amz-date": f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}",
    }
    headers["authorization"] = authorization(options, method, path, query, headers)
    try:
        context = _tls_context(options.get("storage-ca-file"))
        with closing(HTTPSConnection(server, port, timeout=TIMEOUT, context=context)) as connection:
            connection.request(method, f"{path}?{query}" if query else path, body, headers)
            response = connection.getresponse()
            text = response.read(MAX_RESPONSE).decode(errors="replace")
    except (OSError, HTTPException) as error:
        raise AgentError(f"{server}: {describe_error(error)}") from error
    if response.status != HTTPStatus.OK:
        raise S3Error(f"{method} {file}", response.status, text)
    return text


def _tls_context(ca_file: str | None) -> ssl.SSLContext:
    """Python's default context rejects some private CAs that pgBackRest accepts."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca_file:
        context.load_verify_locations(ca_file)
    else:
        context.load_default_certs()
    return context


def authorization(
    options: Mapping[str, str], method: str, path: str, query: str, headers: Mapping[str, str]
) -> str:
    """Return the header for AWS Signature Version 4. `headers` must be sorted."""
    names = ";".join(headers)
    lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
    canonical = "\n".join([method, path, query, lines, names, headers["x-amz-content-sha256"]])
    time = headers["x-amz-date"]
    scope = f"{time[:8]}/{options['s3-region']}/s3/aws4_request"
    message = "\n".join([ALGORITHM, time, scope, hashlib.sha256(canonical.encode()).hexdigest()])
    key = f"AWS4{options['s3-key-secret']}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    signature = hmac.digest(key, message.encode(), "sha256").hex()
    return f"{ALGORITHM} Credential={options['s3-key']}/{scope},SignedHeaders={names},Signature={signature}"
