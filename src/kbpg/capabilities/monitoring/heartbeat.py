"""The heartbeat: an alert that fires while alerts can be delivered, and that Alertmanager sends to the user's URL."""

import re
from pathlib import Path

from kbpg.common.errors import UsageError, describe_os_error
from kbpg.credentials import storage

ALERT = "KbpgHeartbeat"
RECEIVER_NAME = "kbpg-heartbeat"
URL_FILE = "heartbeat.url"
JOB = "alertmanager"

_FAILURES = (
    f'alertmanager_notifications_failed_total{{receiver_name!="{RECEIVER_NAME}", reason!="contextCanceled"}}'
)
"""Notifications that failed despite retries, except those that a reload cut short. A reload resets the count."""
RULE = {
    "alert": ALERT,
    "expr": f'max(up{{job="{JOB}"}}) == 1 unless on () (increase({_FAILURES}[10m]) > 0 and {_FAILURES} > 0)',
    "annotations": {"summary": "Not a problem: this fires while alerts can be delivered"},
}
"""It has no labels, so that a silence or a query for a cluster, host or severity does not match it."""
ROUTE = {
    "receiver": RECEIVER_NAME,
    "matchers": [f'alertname="{ALERT}"'],
    "group_wait": "0s",
    "group_interval": "30s",
    "repeat_interval": "45s",  # rounded up to a multiple of group_interval
}
RECEIVER = {
    "name": RECEIVER_NAME,
    "webhook_configs": [{"url_file": f"/etc/kbpg/{URL_FILE}", "send_resolved": False}],
}


def read_url(file: Path) -> bytes:
    """Return the content of `URL_FILE`, which is secret. Raises `UsageError`."""
    hint = "correct the file named by monitoring.heartbeat in the inventory"
    try:
        url = storage.read(file).strip()
    except OSError as error:
        raise UsageError(f"{file}: {describe_os_error(error)}", hint=hint) from error
    if not re.fullmatch(rb"https?://(?!/)[!-~]+", url):
        raise UsageError(f"{file}: expected only a URL that starts with https:// or http://", hint=hint)
    return url + b"\n"
