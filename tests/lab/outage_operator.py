"""Faults of one db host, and an operator who ends the outage with nothing but the commands that `diagnose` prints."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from tests.lab.faults import PGDATA, role
from tests.lab.hints import Terminal
from tests.lab.layouts import power
from tests.lab.snapshots import reboot

BASE = "/opt/keybuzz"
REMOVE_CONTAINERS = "docker ps -aq | xargs -r docker rm -f"
REINSTALL = f"{REMOVE_CONTAINERS}; rm -rf {BASE}"
POWER_OFF = "power-off"
SCRIPTS = {
    "empty-disk": f"docker kill patroni; find {BASE}/postgres/data -mindepth 1 -delete; docker start patroni",
    "store-deleted": (
        "member=$(docker ps --format '{{.Names}}' | grep -x etcd || echo patroni); docker kill $member; "
        f"rm -rf {BASE}/postgres/etcd/data {BASE}/postgres/raft/*; docker start $member"
    ),
    "containers-removed": REMOVE_CONTAINERS,
    "reinstalled": REINSTALL,
    "pg_control": (
        f"docker kill patroni; dd if=/dev/zero of={PGDATA}/global/pg_control bs=8k count=1; docker start patroni"
    ),
}
FAULTS = (POWER_OFF, *SCRIPTS)
COMMAND = (
    r"kbpg (-i \S+ )?(apply-all|step|resume|failover|consensus rebuild|diagnose repair|reinit|restore)[^;]*$"
)
STEADY_SECONDS = 8
"""A person takes longer than this to read a finding, so one that passes by itself is not acted on."""
GIVE_UP_SECONDS = 240
GIVE_UP_COMMANDS = 6


def inject(lab, faults):
    """Cause the faults, by host, at the same time."""
    with ThreadPoolExecutor() as pool:
        for done in [
            pool.submit(power, "kill", host)
            if fault == POWER_OFF
            else pool.submit(lab.sh, host, SCRIPTS[fault])
            for host, fault in faults.items()
        ]:
            done.result()


@dataclass
class Operator:
    """The hosts that are `powered_off` return only once there is a primary, and empty if a rebuild gave them up."""

    lab: object
    powered_off: list[str] = field(default_factory=list)
    commands: list[str] = field(default_factory=list)
    failed_commands: list[str] = field(default_factory=list)

    @property
    def gave_consent(self):
        return any(re.search("--accept-loss|--without| restore ", each) for each in self.commands)

    def recover(self):
        """Return once `diagnose` reports a healthy cluster."""
        terminal = Terminal(self.lab)
        while command := self._await_advice():
            is_hopeless = len(self.commands) >= GIVE_UP_COMMANDS or self.failed_commands[-1:] == [command]
            assert not is_hopeless, f"no way out: {self.commands}"
            self.commands.append(command)
            if terminal.run(command if "--yes" in command else f"{command} --yes", code=None) != 0:
                self.failed_commands.append(command)

    def _await_advice(self):
        began = since = time.monotonic()
        previous = None
        while True:
            self._return_hosts()
            diagnosis = json.loads(self.lab.kbpg("diagnose", "--json").out)
            if diagnosis["healthy"]:
                return None
            findings = [each for each in diagnosis["findings"] if each["severity"] != "notice"]
            command = _first_command(findings)
            now = time.monotonic()
            if command != previous:
                previous, since = command, now
            elif command and now - since >= STEADY_SECONDS:
                print(*map(_format_finding, findings), sep="\n", flush=True)
                return command
            assert now - began < GIVE_UP_SECONDS, "no advice:\n" + "\n".join(map(_format_finding, findings))

    def _return_hosts(self):
        running = [host for host in self.lab.db if host not in self.powered_off]
        if self.powered_off and any(role(self.lab, host) == "primary" for host in running):
            for host in self.powered_off:
                self._return_host(host)
            self.powered_off = []

    def _return_host(self, host):
        if any(f"--without {host}" in each for each in self.commands):
            reboot(self.lab, host)
            self.lab.sh(host, REINSTALL)
        else:
            power("start", host)
            self.lab.sh(host, "until test -s /run/sshd.pid; do sleep 0.1; done", timeout=180)


def _first_command(findings):
    """While there is no primary, only the finding about that counts."""
    urgent = [each for each in findings if each["id"] == "no-leader"] or findings
    found = (re.search(COMMAND, each["remedy"]) for each in urgent)
    return next((each[0] for each in found if each), None)


def _format_finding(finding):
    return f"{finding['host']}: {finding['id']}: {finding['seen']}\n    fix: {finding['remedy']}"
