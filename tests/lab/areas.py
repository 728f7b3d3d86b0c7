"""The areas of `script/test lab AREA`. `python -m tests.lab.areas AREA...` prints their test files."""

from __future__ import annotations

import os
import sys
from pathlib import Path

AREAS = {
    "journey": "journey",
    "install": "install interrupted drift canary adoption docker_settings non_root servers",
    "config": "config config_load failed_changes restarts without_quorum",
    "clients": "drivers moving_in pooled_clients read_side roles virtual_address",
    "failover": "switchover unlogged failover_time raft short_ttl watchdog failsafe split_brain",
    "etcd": "etcd external_etcd consensus_*",
    "layouts": "single_host layouts virtual_ip*",
    "extensions": "extensions",
    "cdc": "cdc",
    "import": "import",
    "drills": "drills",
    "backup": "backup* restore* archive soak* clone replica_trouble",
    "monitoring": "monitoring alarms dashboards",
    "health": "status validate findings repair",
    "security": "tls certificate_expiry rotate secrets encrypted_credentials teams firewall keys containers",
    "operations": "operations host_away leaving moved_host renamed_hosts reboot",
    "upgrade": "upgrade takeover major_versions major_upgrade* collations image_change images patroni33",
}
"""Each word is a glob for NAME in `test_NAME.py`. Every file belongs to exactly one area."""


def files(area: str) -> list[Path]:
    directory = Path(__file__).parent
    return sorted(path for name in AREAS[area].split() for path in directory.glob(f"test_{name}.py"))


def main(areas: list[str]) -> None:
    if unknown := [area for area in areas if area not in AREAS]:
        sys.exit(f"error: unknown area: {', '.join(unknown)}\nhint: the areas are {', '.join(AREAS)}")
    print(*(os.path.relpath(path) for area in areas for path in files(area)))


if __name__ == "__main__":
    main(sys.argv[1:])
