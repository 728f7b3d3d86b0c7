"""Generate tests/lab/faults.md: what diagnose reported for each fault when it was last injected.

If KBPG_RECORD is set, a passing lab test records its result in tests/lab/faults.json.
`python -m tests.lab.faults_table > tests/lab/faults.md` generates the table from that.
"""

from __future__ import annotations

import json
import os
import re
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.lab.conftest import Lab
    from tests.lab.faults import Fault

RECORD = Path(__file__).with_name("faults.json")
ELSEWHERE = {
    "archive-failing": "test_archive.py",
    "backup-stream": "test_backup.py",
    "cluster-unmanaged": "test_adoption.py",
    "data-unreadable": "test_repair.py",
    "docker-restart": "test_docker_settings.py",
    "docker-settings": "test_docker_settings.py",
    "host-empty": "test_docker_settings.py",
    "index-rebuild": "test_upgrade.py",
    "memory-promised": "test_findings.py",
    "nofile-low": "test_findings.py",
    "password-recorded": "test_secrets.py",
    "pause-unfinished": "test_switchover.py",
    "pgvector-vulnerable": "test_upgrade.py",
    "pgbouncer-vulnerable": "test_images.py",
    "port-blocked": "test_servers.py",
    "prometheus-container": "test_alarms.py",
    "raft-deprecated": "test_findings.py",
    "raft-log-damaged": "test_findings.py",
    "raft-rebuild-unfinished": "test_raft.py",
    "replica-no-checkpoint": "test_repair.py",
    "restore-copy": "test_backup.py",
    "restore-unfinished": "test_backup.py",
    "session-left-over": "test_pooled_clients.py",
    "statement-unknown": "test_pooled_clients.py",
    "unmanaged": "test_roles.py",
    "volume-unmounted": "test_servers.py",
}
"""Findings that another lab test makes happen, and which."""
UNITS = (
    "address-missing",
    "archive-conflict",
    "archive-discarded",
    "backup-container",
    "backup-damaged",
    "backup-failed",
    "backup-first",
    "backup-gap",
    "backup-late",
    "backup-none",
    "backup-page-errors",
    "backup-repository",
    "backup-repository-space",
    "backup-test-failed",
    "connections-full",
    "exporter-container",
    "identity-differs",
    "leader-disagreement",
    "memory-swapped",
    "plugin-refused",
    "raft-member-missing",
    "reads-on-leader",
    "reads-unusable",
    "replica-foreign",
    "replica-replay-paused",
    "vector-unusable",
    "versions-differ",
)
"""Findings that no lab test makes happen."""
_HEAD = """\
# Faults made for real

Every fault below was caused on five lab hosts, with a row written before. The table says what `kbpg diagnose` said
first and how many seconds after the fault, the remedy it printed (without the lab's own SSH options), and what
brought the cluster back to healthy: `kbpg diagnose --repair --yes`, one command, with its seconds, the last look
included; or, by hand, what caused it taken back: there kbpg has no repair, or the test did without. The row was there
afterwards, on every node. Made of what the lab tests recorded: `python -m tests.lab.faults_table`.

Made for real, too, but not in the table: two faults at once, a host without power (tests/lab/test_findings.py), and
what takes more than a fault and a repair to make: {elsewhere}.

Not made for real, but judged from answers that are made up (tests/unit): {units}.

| caused by | said first | after | remedy | mended |
|---|---|---|---|---|
"""


def record(lab: Lab, fault: Fault, first: dict[str, Any], seconds: float, mended: str) -> None:
    """Keep what was seen of a fault, without what only this lab has."""
    if "KBPG_RECORD" not in os.environ:
        return
    known = json.loads(RECORD.read_text()) if RECORD.exists() else {}
    known[fault.how] = {
        "id": first["id"],
        "severity": first["severity"],
        "host": first["host"],
        "seen": _plain(lab, first["seen"]),
        "seconds": round(seconds, 1),
        "remedy": _plain(lab, first["remedy"]),
        "mended": mended,
    }
    RECORD.write_text(json.dumps(known, indent=1, sort_keys=True) + "\n")


def _plain(lab: Lab, text: str) -> str:
    """Return a text with this lab's files under their usual place."""
    text = text.replace(f"kbpg -i {lab.inventory}", "kbpg").replace(str(lab.directory), ".lab")
    text = text.replace("-i .lab/id_ed25519 -o UserKnownHostsFile=.lab/known_hosts ", "")
    return re.sub(r"\s+", " ", text)


def markdown() -> str:
    """Return the document."""
    known = json.loads(RECORD.read_text())
    elsewhere = ", ".join(f"{_link(id_)} ({file})" for id_, file in ELSEWHERE.items())
    head = _filled(_HEAD.format(elsewhere=elsewhere, units=", ".join(map(_link, UNITS))))
    return head + "".join(
        f"| {_cell(how)} | [{e['id']}](../../docs/findings.md#{e['id']}), {e['host']}: {_cell(e['seen'])} "
        f"| {e['seconds']} s | `{_cell(e['remedy'])}` | {e['mended']} |\n"
        for how, e in sorted(known.items(), key=lambda item: (item[1]["id"], item[0]))
    )


def _link(id_: str) -> str:
    return f"[{id_}](../../docs/findings.md#{id_})"


def _filled(text: str) -> str:
    """Return the paragraphs of a text with lines no longer than 118 characters, a table as it is."""
    paragraphs = text.split("\n\n")
    return "\n\n".join(
        each
        if each.startswith(("#", "|"))
        else textwrap.fill(each, 118, break_long_words=False, break_on_hyphens=False)
        for each in paragraphs
    )


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


if __name__ == "__main__":
    print(markdown(), end="")
