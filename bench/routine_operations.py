"""The routine operations that bench/routine.py repeats. Each returns when its work is done, or raises."""

import json
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from tests.lab.etcd import await_member, member_in_use
from tests.lab.faults import primary_and_replicas, psql
from tests.lab.harness import Lab

from kbpg.drills.soak.events import SERVICE_PASSWORDS
from kbpg.drills.workloads.impact import Impact
from kbpg.services.layout import HAPROXY, PATRONI, PGBOUNCER

SEGMENT_SIZE = 16 << 20
PAGE_SIZE = 8192
WRITE_WAL_UP_TO = """
select pg_logical_emit_message(false, 'kbpg', repeat('x', (({offset} - file_offset + {size}) % {size} * 0.997)::int))
from pg_walfile_name_offset(pg_current_wal_insert_lsn())
"""
"""Page headers take 0.3 % of the WAL."""
FORGET_PROBE_RESULTS = "rm -f /opt/keybuzz/postgres/data/.verified /run/kbpg-verified-patroni"
"""The next `status` then probes the node again."""
NOT_IN_BACKGROUND = {PATRONI, HAPROXY, PGBOUNCER, "etcd"}
RESTART_PARAMETER = "max_files_per_process"


@dataclass(frozen=True)
class Outcome:
    """What an operation did, and the effects that the manual announces for it.

    `reconnecting` are the proxies whose pooled clients are disconnected.
    """

    detail: str = ""
    impact: Impact = Impact.NONE
    switchovers: int = 0
    restarted_primary_in_place: bool = False
    reconnecting: tuple[str, ...] = ()
    alarms: tuple[str, ...] = ()


@dataclass(frozen=True)
class Operation:
    """`count` is how often it occurs in each round."""

    name: str
    run: Callable[[Lab, Random], Outcome]
    count: int = 1


def restart_etcd(lab: Lab, random: Random) -> Outcome:
    member = random.choice([member_in_use(lab, lab.leader()), random.choice(lab.db)])
    lab.sh(member, "docker restart etcd")
    await_member(lab, member)
    return Outcome(member)


def restart_patroni(lab: Lab, random: Random) -> Outcome:
    replica = random.choice(primary_and_replicas(lab)[1:])
    lab.sh(replica, f"docker restart {PATRONI}", timeout=120)
    lab.await_streaming(90)
    lab.until(lambda: lab.rest(replica).get("state") == "running", 60, f"Patroni on {replica}")
    return Outcome(replica, Impact.SESSIONS)


def restart_replica(lab: Lab, random: Random) -> Outcome:
    replica = random.choice(primary_and_replicas(lab)[1:])
    lab.json("restart", "--host", replica)
    return Outcome(replica, Impact.SESSIONS)


def restart_primary(lab: Lab, random: Random) -> Outcome:
    primary = lab.leader()
    lab.json("restart", "--host", primary)
    return Outcome(primary, Impact.SESSIONS, switchovers=1)


def restart_all(lab: Lab, random: Random) -> Outcome:
    lab.json("restart")
    return Outcome(impact=Impact.SESSIONS, switchovers=1)


def change_parameter(lab: Lab, random: Random) -> Outcome:
    """Set a parameter that needs a restart, or else unset it."""
    is_set = RESTART_PARAMETER in lab.settings.get("postgresql", {}).get("parameters", {})
    words = ("unset", RESTART_PARAMETER) if is_set else ("set", f"{RESTART_PARAMETER}=1100")
    lab.json("config", *words)
    return Outcome(" ".join(words), Impact.SESSIONS, switchovers=1)


def reboot_db_host(lab: Lab, random: Random) -> Outcome:
    return reboot(lab, random.choice(lab.db))


def reboot_proxy(lab: Lab, random: Random) -> Outcome:
    return reboot(lab, random.choice(lab.proxies))


def reboot(lab: Lab, host: str) -> Outcome:
    is_primary = host == lab.leader()
    lab.json("reboot", "--host", host)
    return Outcome(host, Impact.SESSIONS, switchovers=int(is_primary), reconnecting=(host,))


def switchover(lab: Lab, random: Random) -> Outcome:
    return Outcome(f"to {lab.json('switchover')['leader']}", Impact.SESSIONS, switchovers=1)


def replace_container(lab: Lab, host: str, container: str) -> None:
    """Change an option by hand, so that `apply-all` restarts the service as it does for a new image."""
    before = lab.started()
    lab.sh(host, f"docker update --restart always {container}")
    lab.apply()
    assert_replaced(lab, before, [host], container)


def assert_replaced(
    lab: Lab, before: dict[tuple[str, str], str], hosts: Sequence[str], container: str
) -> None:
    after = lab.started()
    for host in hosts:
        assert after[host, container] != before[host, container], f"{container} was not restarted on {host}"


def restart_haproxy(lab: Lab, random: Random) -> Outcome:
    proxy = random.choice(lab.proxies)
    replace_container(lab, proxy, HAPROXY)
    return Outcome(proxy, Impact.SESSIONS)


def set_new_revision(lab: Lab) -> str:
    """`kbpg images update` does this only if packages have changed, which in a lab they seldom have."""
    revision = f"routine-{secrets.token_hex(4)}"
    lab.set("build", revision=revision)
    return revision


def replace_haproxy_image(lab: Lab, random: Random) -> Outcome:
    """The former image returns afterwards, so that no other step is left with a pending change."""
    inventory = lab.inventory.read_text()
    before = lab.started()
    set_new_revision(lab)
    try:
        lab.json("step", "03")
        assert_replaced(lab, before, lab.proxies, HAPROXY)
    finally:
        lab.inventory.write_text(inventory)
    lab.json("step", "03")
    return Outcome("and back", Impact.SESSIONS)


def update_images(lab: Lab, random: Random) -> Outcome:
    before = lab.started()
    revision = set_new_revision(lab)
    lab.apply()
    assert_replaced(lab, before, lab.db, PATRONI)
    return Outcome(revision, Impact.SESSIONS, switchovers=1, reconnecting=lab.proxies)


def restart_pgbouncer(lab: Lab, random: Random) -> Outcome:
    proxy = random.choice(lab.proxies)
    replace_container(lab, proxy, PGBOUNCER)
    return Outcome(proxy, reconnecting=(proxy,))


def restart_background_service(lab: Lab, random: Random) -> Outcome:
    """The backup agent or server, an exporter, or the collector of the query history."""
    host, container = random.choice(
        sorted(each for each in lab.started() if each[1] not in NOT_IN_BACKGROUND)
    )
    lab.sh(host, f"docker restart {container}", timeout=120)
    return Outcome(f"{container} on {host}")


def reconnect(lab: Lab, random: Random) -> Outcome:
    lab.json("reconnect")
    return Outcome()


def rotate_certificates(lab: Lab, random: Random) -> Outcome:
    lab.json("credentials", "renew-tls")
    return Outcome()


def rotate_password(lab: Lab, random: Random) -> Outcome:
    kind = random.choice(["app", "rest", *SERVICE_PASSWORDS])
    lab.json("credentials", "rotate", kind)
    return Outcome(kind, Impact.PASSWORD if kind == "app" else Impact.NONE)


def rotate_raft_password(lab: Lab, random: Random) -> Outcome:
    lab.json("credentials", "rotate", "raft")
    return Outcome(impact=Impact.SESSIONS, restarted_primary_in_place=True)


def back_up(lab: Lab, random: Random) -> Outcome:
    options = random.choice([[], [], ["--full"]])
    return Outcome(lab.json("backup", *options)["backup"])


def checkpoint(lab: Lab, random: Random) -> Outcome:
    """Every third one is near the end of a segment, where its record may continue in the next."""
    lowest = random.choice([0, 0, SEGMENT_SIZE - 4 * PAGE_SIZE])
    offset = random.randrange(lowest, SEGMENT_SIZE)
    primary, *replicas = primary_and_replicas(lab)
    fill = WRITE_WAL_UP_TO.format(offset=offset, size=SEGMENT_SIZE)
    position = "select file_offset from pg_control_checkpoint(), pg_walfile_name_offset(checkpoint_lsn)"
    reached = psql(lab, primary, f"{fill}; checkpoint; {position}").split()[-1]
    replica = random.choice(replicas)
    psql(lab, replica, "checkpoint")
    lab.everywhere(FORGET_PROBE_RESULTS, (primary, replica))
    return Outcome(f"at {int(reached) / SEGMENT_SIZE:.2%} of a segment")


def diagnose(lab: Lab, random: Random) -> Outcome:
    findings = json.loads(lab.kbpg("diagnose", "--json").out)["findings"]
    alarms = [each for each in findings if each["severity"] != "notice"]
    return Outcome(alarms=tuple(f"{each['id']} on {each['host']}: {each['seen']}" for each in alarms))


def operations_for(lab: Lab) -> list[Operation]:
    """Return those that apply to the lab's inventory. The quick ones occur more often."""
    settings = lab.settings
    operations = [
        Operation("checkpoint", checkpoint, count=4),
        Operation("switchover", switchover, count=3),
        Operation("restart-replica", restart_replica),
        Operation("restart-primary", restart_primary),
        Operation("restart-all", restart_all),
        Operation("config-restart", change_parameter),
        Operation("reboot-db", reboot_db_host),
        Operation("reboot-proxy", reboot_proxy),
        Operation("haproxy-image", replace_haproxy_image),
        Operation("update-images", update_images),
        Operation("restart-patroni", restart_patroni),
        Operation("restart-haproxy", restart_haproxy),
        Operation("restart-pgbouncer", restart_pgbouncer),
        Operation("reconnect", reconnect),
        Operation("rotate-certificates", rotate_certificates),
        Operation("rotate-password", rotate_password, count=2),
        Operation("diagnose", diagnose),
    ]
    if settings.get("consensus") == "etcd":
        operations.append(Operation("restart-etcd", restart_etcd, count=4))
    else:
        operations.append(Operation("rotate-raft", rotate_raft_password))
    if "backup" in settings:
        operations.append(Operation("backup", back_up, count=2))
        operations.append(Operation("restart-background", restart_background_service, count=2))
    return operations
