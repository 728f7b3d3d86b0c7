"""Find out whether the heartbeat's service accepts it. Such a service raises no alert before the first call."""

import ssl
from contextlib import closing
from dataclasses import replace
from http.client import HTTP_PORT, HTTPS_PORT, HTTPException
from urllib.parse import urlsplit

from kbpg.capabilities.monitoring.deliveries import Delivery, read_heartbeat
from kbpg.common.wait import Poll
from kbpg.engine.model import Runtime
from kbpg.engine.transport import rest
from kbpg.services.docker_logs import logs_command
from kbpg.services.layout import ALERTMANAGER

MAX_AGE = 75
"""Seconds for which a call counts as current. Alertmanager makes one every minute."""
HEALTHCHECKS_SERVER = "hc-ping.com"
HEALTHCHECKS_TIMEOUT = 10.0
NO_CALL = (
    "no call has finished: the service does not respond, Prometheus is down, the heartbeat is silenced, "
    "or a notification has failed in the last 10 minutes"
)


def check_heartbeat(runtime: Runtime, url: str, timeout: int) -> Delivery:
    """Return the result of Alertmanager's current or next call. Its error may contain parts of `url`."""
    for _ in Poll(max(timeout, MAX_AGE), 1.0):
        log = runtime.host.run(logs_command(ALERTMANAGER, "--since", f"{MAX_AGE}s"))
        delivery = read_heartbeat(log.stdout + log.stderr)
        if delivery.accepted or delivery.error:
            break
    else:
        return replace(delivery, error=NO_CALL)
    if delivery.accepted and urlsplit(url).hostname == HEALTHCHECKS_SERVER:
        error = _healthchecks_error(runtime, url)
        return replace(delivery, accepted=error is None, error=error)
    return delivery


def _healthchecks_error(runtime: Runtime, url: str) -> str | None:
    """Healthchecks.io also returns status 200 for a check that does not exist, and Alertmanager ignores the body."""
    parts = urlsplit(url)
    tls = ssl.create_default_context() if parts.scheme == "https" else None
    port = HTTPS_PORT if tls else HTTP_PORT
    connection = rest.open_connection(runtime.host, HEALTHCHECKS_SERVER, port, HEALTHCHECKS_TIMEOUT, tls)
    try:
        with closing(connection):
            connection.request("POST", parts.path, headers={"Host": HEALTHCHECKS_SERVER})
            reply = connection.getresponse().read(100).decode(errors="replace")
    except (OSError, HTTPException) as error:
        return f"could not confirm that Healthchecks has this check: {error}"
    if reply.strip() == "OK":
        return None
    if "not found" in reply:
        return "Healthchecks has no check with this URL: correct the file named by monitoring.heartbeat"
    return f"Healthchecks replied {reply!r}: try again in a minute"
