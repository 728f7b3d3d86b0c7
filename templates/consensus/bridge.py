"""Connect two consensus stores while the nodes of a cluster move from the old one to the new one.

The new store's leader lock is reserved under a name that no node has, and a member of that name has the primary's
address. Nodes that have moved follow it, and none of them can be promoted. When only the primary is left and its
lock is free, the old store's lock is taken for good, and only then is the reservation lifted. So at any time at most
one store can have a primary. That also happens if the primary fails while kbpg is not running.

One bridge runs on each db host. Every write depends on the version that was read, so they need not coordinate.
`seed` makes the reservation, before any node has moved. `vote` stands in for a Patroni that is not a Raft member.

This script runs in the Patroni image and cannot import kbpg. See docs/adr/0033-etcd.md.
"""

from __future__ import annotations

import base64
import json
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple, Protocol

RESERVED = "kbpg-former-primary"
LEADER, MEMBERS = "leader", "members/"
STAND_IN = MEMBERS + RESERVED
MIRRORED = ("config", "history", "status")
COPIED = (*MIRRORED, "initialize", "sync")
"""`sync` decides who may be promoted. It is not mirrored, so that a late write cannot replace its final value."""
POLL_INTERVAL, MIRROR_INTERVAL = 0.05, 1.0
TIMEOUT = 2.0


class Entry(NamedTuple):
    """`expires` is set for the keys that a running Patroni renews. A copy never expires."""

    value: str
    version: int
    expires: bool


Keys = dict[str, Entry]


class Store(Protocol):
    """Keys are relative to the cluster's prefix. A write returns False unless `previous` is still current."""

    def read(self) -> Keys: ...

    def put(self, key: str, value: str, previous: Entry | None) -> bool: ...

    def delete(self, key: str, previous: Entry) -> bool: ...


class Raft:
    def __init__(self, prefix: str, settings: dict[str, Any]) -> None:
        from patroni.dcs.raft import KVStoreTTL

        ready, self._prefix = threading.Event(), prefix
        options = {"patronictl": True, "commandsWaitLeader": False, "retry_timeout": TIMEOUT}
        self._store = KVStoreTTL(ready.set, None, None, **settings, **options)
        self._store.conf.autoTickPeriod = 0.02
        self._store.startAutoTick()
        ready.wait()

    def read(self) -> Keys:
        found = self._store.get(self._prefix, recursive=True) or {}
        return {
            key.removeprefix(self._prefix): Entry(each["value"], each["index"], "expire" in each)
            for key, each in found.items()
        }

    def put(self, key: str, value: str, previous: Entry | None) -> bool:
        condition = {"prevIndex": previous.version} if previous else {"prevExist": False}
        return bool(self._store.set(self._prefix + key, value, **condition))

    def delete(self, key: str, previous: Entry) -> bool:
        return bool(self._store.delete(self._prefix + key, prevIndex=previous.version))


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def decode(text: str) -> str:
    return base64.b64decode(text).decode()


class Etcd:
    def __init__(self, prefix: str, settings: dict[str, Any]) -> None:
        import urllib3

        self._prefix, self._urls, self._token = prefix, list(settings["urls"]), ""
        self._login = {"name": settings["username"], "password": settings["password"]}
        self._http = urllib3.PoolManager(maxsize=8, timeout=TIMEOUT, retries=False, **settings["tls"])

    def _post(self, path: str, body: dict[str, Any], headers: dict[str, str]) -> Any:
        url = f"{self._urls[0]}/v3/{path}"
        response = self._http.request("POST", url, body=json.dumps(body), headers=headers)
        if response.status != 200:
            raise OSError(f"etcd: {response.data.decode()}")
        return json.loads(response.data)

    def _call(self, path: str, body: dict[str, Any]) -> Any:
        """After an error, the next call logs in again, at another member."""
        try:
            if self._login["name"] and not self._token:
                self._token = self._post("auth/authenticate", self._login, {})["token"]
            return self._post(path, body, {"Authorization": self._token} if self._token else {})
        except Exception:
            self._token, self._urls = "", [*self._urls[1:], self._urls[0]]
            raise

    def read(self) -> Keys:
        found = self._call(
            "kv/range", {"key": encode(self._prefix), "range_end": encode(self._prefix[:-1] + "0")}
        )
        return {
            decode(each["key"]).removeprefix(self._prefix): Entry(
                decode(each.get("value", "")), int(each["mod_revision"]), "lease" in each
            )
            for each in found.get("kvs", ())
        }

    def _write(self, key: str, previous: Entry | None, request: str, **fields: str) -> bool:
        key = encode(self._prefix + key)
        compare = {"key": key, "target": "MOD", "mod_revision": previous.version if previous else 0}
        done = self._call("kv/txn", {"compare": [compare], "success": [{request: {"key": key, **fields}}]})
        return bool(done.get("succeeded"))

    def put(self, key: str, value: str, previous: Entry | None) -> bool:
        return self._write(key, previous, "request_put", value=encode(value))

    def delete(self, key: str, previous: Entry) -> bool:
        return self._write(key, previous, "request_delete_range")


def copy(source: Entry | None, target: Store, keys: Keys, key: str) -> bool:
    """Return whether `target`, whose content was `keys`, now has the value of `source`, if there is one."""
    present = keys.get(key)
    if source is None or (present and present.value == source.value and not present.expires):
        return True
    return target.put(key, source.value, present)


def api_url(member: Entry | None) -> str:
    return str(json.loads(member.value).get("api_url")) if member else ""


def running_members(keys: Keys) -> list[Entry]:
    return [each for key, each in keys.items() if key.startswith(MEMBERS) and each.expires]


def is_reserved(keys: Keys) -> bool:
    return LEADER in keys and keys[LEADER].value == RESERVED


class Bridge:
    def __init__(self, old: Store, new: Store, name: str) -> None:
        self._old, self._new, self._own_key = old, new, MEMBERS + name

    def seed(self) -> None:
        """Replace the new store's content with the reservation and a copy of the old one."""
        old = self._old.read()
        if LEADER not in old or is_reserved(old):
            sys.exit("the old store has no leader")
        primary = MEMBERS + old[LEADER].value
        values = {STAND_IN if key == primary else key: each.value for key, each in old.items()}
        values = {key: value for key, value in values.items() if key in COPIED or key.startswith(MEMBERS)}
        written = [self._new.delete(key, each) for key, each in self._new.read().items()]
        written += [self._new.put(key, value, None) for key, value in {**values, LEADER: RESERVED}.items()]
        if not all(written):
            sys.exit("could not write to the new store")

    def forget(self) -> None:
        """Delete the copied keys of nodes that never moved. The primary would retain WAL for them indefinitely."""
        for key, each in self._new.read().items():
            if key.startswith(MEMBERS) and not each.expires and not self._new.delete(key, each):
                sys.exit("could not write to the new store")

    def step(self, *, mirror: bool) -> bool:
        """Do what is due, and return whether the reservation may still stand."""
        old = self._old.read()
        if LEADER in old and not is_reserved(old) and not mirror:
            return True
        new = self._new.read()
        if not is_reserved(new):
            return False
        if is_reserved(old):
            self._lift_reservation(old, new)
        elif LEADER not in old and self._has_only_primary_left(old, new):
            if self._old.put(LEADER, RESERVED, None):
                return self.step(mirror=False)
        elif mirror:
            self._mirror(old, new)
        return True

    @staticmethod
    def _has_only_primary_left(old: Keys, new: Keys) -> bool:
        """A replica that has not moved yet may take the old lock instead, as in any failover."""
        left = {api_url(each) for each in running_members(old)} - {api_url(new.get(STAND_IN))}
        return bool(running_members(new)) and not left

    def _mirror(self, old: Keys, new: Keys) -> None:
        """The primary must see the nodes that have moved, or it would not use them as synchronous standbys."""
        own = self._own_key
        if own in new and new[own].expires:
            copy(new[own], self._old, old, own)
        elif own in old and old[own].expires and api_url(old[own]) != api_url(new.get(STAND_IN)):
            copy(old[own], self._new, new, own)
        if LEADER in old and STAND_IN in new:
            copy(old.get(MEMBERS + old[LEADER].value), self._new, new, STAND_IN)
        for key in MIRRORED:
            copy(old.get(key), self._new, new, key)

    def _lift_reservation(self, old: Keys, new: Keys) -> None:
        with ThreadPoolExecutor() as pool:  # clients are waiting
            writes = [pool.submit(copy, old.get(key), self._new, new, key) for key in COPIED]
            writes += [pool.submit(self._new.delete, STAND_IN, new[STAND_IN])] if STAND_IN in new else []
        if all(each.result() for each in writes) and self._new.delete(LEADER, new[LEADER]):
            log("lifted the reservation")

    def run(self) -> None:
        mirrored = 0.0
        while True:
            mirror = time.monotonic() - mirrored >= MIRROR_INTERVAL
            mirrored = time.monotonic() if mirror else mirrored
            try:
                time.sleep(POLL_INTERVAL if self.step(mirror=mirror) else MIRROR_INTERVAL)
            except Exception as error:  # noqa: BLE001 (either store may be unavailable for a while)
                log(f"{type(error).__name__}: {error}")
                time.sleep(0.2)


def vote(settings: dict[str, Any]) -> None:
    from patroni.dcs.raft import KVStoreTTL

    member = KVStoreTTL(None, None, None, **settings, data_dir="/var/lib/raft")
    while True:
        try:
            member.doTick(0.02)
        except Exception as error:  # noqa: BLE001 (while a node restarts, the majority depends on this member)
            log(f"{type(error).__name__}: {error}")
            time.sleep(POLL_INTERVAL)


def log(text: str) -> None:
    print(f"kbpg bridge: {text}", file=sys.stderr, flush=True)


def exit_with_thread(death: threading.ExceptHookArgs) -> None:
    """Without Raft's thread, the bridge would act on outdated keys. Docker restarts it."""
    try:
        log(f"a thread failed, exiting: {death.exc_value!r}")
    finally:
        os._exit(1)


def main(command: str) -> None:
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(0))
    threading.excepthook = exit_with_thread
    settings = json.loads(Path(__file__).with_suffix(".json").read_text(encoding="utf-8"))
    if command == "vote":
        vote(settings["raft"])
    old, new = (
        (Raft if name == "raft" else Etcd)(settings["prefix"], settings[name]) for name in settings["stores"]
    )
    bridge = Bridge(old, new, settings["name"])
    {"seed": bridge.seed, "run": bridge.run, "forget": bridge.forget}[command]()


if __name__ == "__main__":
    main(sys.argv[1])
