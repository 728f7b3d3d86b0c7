"""What became of one alert, according to Alertmanager's debug log. Its API and metrics do not report that."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.capabilities.monitoring import heartbeat

_FIELD = re.compile(r'(\w+)=(?:"((?:[^"\\]|\\.)*)"|(\S+))')
_NEXT_ERROR = r"; [^;]+/\w+\[\d+\]: notify retry|$"
_RELOADED = 'msg="Completed loading of configuration file"'


@dataclass(frozen=True)
class Delivery:
    """The result for one integration of a receiver, such as `email[0]`. `error` is that of the last attempt."""

    receiver: str
    integration: str | None
    accepted: bool = False
    error: str | None = None


def read_heartbeat(log: str) -> Delivery:
    """Return the result of the last heartbeat since the configuration was loaded, which may have changed its URL."""
    entries = list(_entries_about(log.rpartition(_RELOADED)[2], f"{heartbeat.ALERT}["))
    results = [_delivery([entry], heartbeat.RECEIVER_NAME, "webhook[0]") for entry in entries]
    finished = [each for each in results if each.accepted or each.error]
    return finished[-1] if finished else Delivery(heartbeat.RECEIVER_NAME, "webhook[0]")


def read_deliveries(log: str, fingerprint: str, receiver: Mapping[str, Any]) -> list[Delivery]:
    """Return the results so far for `receiver`, which is an entry of Alertmanager's configuration."""
    entries = list(_entries_about(log, f"[{fingerprint[:7]}][active]"))
    deliveries = [
        _delivery(entries, receiver["name"], f"{key.removesuffix('_configs')}[{index}]")
        for key, integrations in receiver.items()
        if key.endswith("_configs") and isinstance(integrations, list)
        for index in range(len(integrations))
    ]
    return deliveries or [Delivery(receiver["name"], None, error="this receiver discards its alerts")]


def _entries_about(log: str, alert: str) -> Iterator[Mapping[str, str]]:
    """Yield the entries of the groups that are sending the alert, and meanwhile those that name no group.

    `alert` is a part of how the log lists it: NAME[FINGERPRINT][active].
    """
    groups: set[str | None] = set()
    for line in log.splitlines():
        entry = {key: plain or _unescape(quoted) for key, quoted, plain in _FIELD.findall(line)}
        group = entry.get("aggrGroup")
        if entry.get("msg") == "flushing" and alert in entry.get("alerts", ""):
            groups |= {group, None}
        elif group in groups:
            yield entry


def _unescape(text: str) -> str:
    return re.sub(r'\\([nrt"\\])', lambda found: " " if found[1].isalpha() else found[1], text)


def _delivery(entries: list[Mapping[str, str]], receiver: str, integration: str) -> Delivery:
    """An error that is not retried appears only in a list of all the receiver's errors."""
    name = re.escape(f"{receiver}/{integration}")
    listed_error = re.compile(rf"(?:^|; ){name}: notify retry [^:]*: (.*?)(?:{_NEXT_ERROR})")
    error = None
    for entry in entries:
        if (entry.get("receiver"), entry.get("integration")) == (receiver, integration):
            if entry.get("msg") == "Notify success":
                return Delivery(receiver, integration, accepted=True)
            error = entry.get("err", error)
        elif found := listed_error.search(entry.get("err", "")):
            error = found[1]
    return Delivery(receiver, integration, error=error)
