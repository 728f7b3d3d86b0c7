"""Connection settings as a Kubernetes Secret, with the type and the key names that CloudNativePG uses."""

import base64
import re
from dataclasses import replace
from pathlib import Path

from kbpg.common.errors import CredentialsError, UsageError
from kbpg.credentials.certificate_store import CA_FILE, normalize_pem
from kbpg.services.connection_strings import FORMATS, Endpoint, format_jdbc_url

MOUNT_DIRECTORY = "/etc/kbpg"
URL_FORMATS = ("libpq", "jdbc", "node", "sqlalchemy", "asyncpg", "go", "pq")


def format_secret(to: Endpoint, name: str, form: str) -> str:
    """Return the manifest, with its `uri` in the format `form`. Raises `InputError`."""
    if not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", name):
        raise UsageError(
            f"invalid name for a Secret: {name!r}",
            hint="use up to 63 lowercase letters, digits and inner hyphens",
        )
    if form not in URL_FORMATS:
        raise UsageError(
            f"--secret needs a URL, which the format {form} is not",
            hint=f"use --format with one of: {', '.join(URL_FORMATS)}",
        )
    if to.password is None:
        raise UsageError(
            "a Secret needs the password",
            hint="add --show-password; a role that uses a certificate or LDAP cannot have a Secret",
        )
    lines = ["apiVersion: v1", "kind: Secret", "metadata:", f'  name: "{name}"']
    lines += ["type: kubernetes.io/basic-auth", "data:"]
    for key, value in _values(to, name, form).items():
        lines.append(f'  {key}: "{base64.b64encode(value.encode()).decode()}"')
    return "\n".join(lines)


def _values(to: Endpoint, name: str, form: str) -> dict[str, str]:
    in_pod = replace(to, ca_file=f"{MOUNT_DIRECTORY}/{name}/{CA_FILE}") if to.ca_file else to
    uri = FORMATS[form].write(in_pod)
    jdbc_uri = format_jdbc_url(in_pod)
    return {
        "username": to.user,
        "user": to.user,
        "password": to.password_or_mask,
        "dbname": to.database,
        "host": ",".join(to.hosts),
        "port": str(to.port),
        "pgpass": "".join(_pgpass_line(to, host) for host in to.hosts),
        "uri": uri,
        "jdbc-uri": jdbc_uri,
        "fqdn-uri": uri,
        "fqdn-jdbc-uri": jdbc_uri,
        CA_FILE: _read_ca(to.ca_file) if to.ca_file else "",  # a pod cannot mount a missing key
    }


def _pgpass_line(to: Endpoint, host: str) -> str:
    fields = (host, str(to.port), to.database, to.user, to.password_or_mask)
    return ":".join(re.sub(r"[\\:]", r"\\\g<0>", field) for field in fields) + "\n"


def _read_ca(file: str) -> str:
    try:
        return normalize_pem(Path(file).read_bytes(), ".crt")
    except OSError as error:
        raise CredentialsError(
            f"{file}: {error.strerror}", hint="restore this file; for a new cluster, run kbpg apply-all first"
        ) from error
