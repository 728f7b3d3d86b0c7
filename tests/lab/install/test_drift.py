"""plan reports manual changes, and apply-all reverts them. No command shows a secret meanwhile."""

import json

from tests.lab.commands import ask, assert_no_secrets, container_logs, run
from tests.lab.faults import psql, replica
from tests.lab.harness import PROXIES

BASE = "/opt/keybuzz"
TYPED_PASSWORD = "typed_by_a_user"
TRACK_UTILITY = "set pg_stat_statements.track_utility = on;"


def test_manual_changes_are_reported_and_reverted_without_showing_a_secret(cluster, tmp_path):
    primary, started = cluster.leader(), cluster.started()
    old_log = run(cluster, "logs", "--host", PROXIES[1], "pgbouncer", "--since", "1h").out
    with cluster.connect(PROXIES[0], 5432) as session:
        drift = make_manual_changes(cluster)
        outputs = {
            "plan": run(cluster, "plan", "--json", code=3),
            "config": run(cluster, "config", "show", code=3),
            "diagnose": cluster.kbpg("diagnose", "--json"),
            "status": cluster.kbpg("status", "--json"),
            "validate": cluster.kbpg("validate", "-v", "--report", str(tmp_path)),
            "credentials": run(cluster, "credentials", "show"),
            "uri": run(cluster, "uri"),
            "logs": run(cluster, "logs", "--host", primary, "patroni", "--since", "5m"),
            "apply-all": run(cluster, "apply-all", "-v"),
        }
        assert ask(session, "select 1") == 1, "a session survives the reload of HAProxy"

    assert drift <= {resource for _, resource in cluster.changed(outputs["plan"])}
    run(cluster, "plan")
    assert {key for key, value in cluster.started().items() if started[key] != value} == {
        (PROXIES[1], "pgbouncer")
    }
    assert cluster.one(PROXIES[1], 6432, "show work_mem") == "4MB"
    assert old_log
    assert run(cluster, "logs", "--host", PROXIES[1], "pgbouncer", "--since", "1h").out.startswith(old_log)

    assert (tmp_path / "report.html").exists()
    assert "alter role kb_app password '***'" in outputs["logs"].out
    assert_no_secrets(
        cluster, {name: ran.output for name, ran in outputs.items()}, tmp_path, typed=TYPED_PASSWORD
    )
    logs = container_logs(cluster)
    assert_no_secrets(cluster, {"logs": logs})
    assert "SCRAM-SHA-256$" not in logs
    assert "password-recorded" in {each["id"] for each in json.loads(outputs["diagnose"].out)["findings"]}
    check_that_only_statements_with_passwords_were_reset(cluster, primary)


def make_manual_changes(lab):
    """Return the resources that now differ."""
    primary = lab.leader()
    lab.sh(
        PROXIES[0],
        f"echo 'no such keyword' >>{BASE}/haproxy/haproxy.cfg; chmod 0644 {BASE}/pgbouncer/userlist.txt",
    )
    lab.sh(PROXIES[0], "docker update --memory 800m --memory-swap 800m haproxy")
    lab.sh(PROXIES[1], "docker update --restart no pgbouncer")
    lab.sh(replica(lab), f"chmod 0755 {BASE}/postgres/data; echo >>{BASE}/patroni/secrets.yml")
    lab.sh(primary, "docker exec patroni patronictl edit-config -q --force -p work_mem=9MB")
    psql(
        lab,
        primary,
        f"create extension if not exists pg_stat_statements; {TRACK_UTILITY} comment on role kb_app is 'x'",
        "keybuzz",
    )
    psql(lab, primary, f"{TRACK_UTILITY} alter role kb_app password '{TYPED_PASSWORD}'", "keybuzz")
    return {
        f"file:{BASE}/haproxy/haproxy.cfg",
        f"file:{BASE}/pgbouncer/userlist.txt",
        f"file:{BASE}/patroni/secrets.yml",
        f"directory:{BASE}/postgres/data",
        "memory:haproxy",
        "container:pgbouncer",
        "patroni:config",
        "role:kb_app",
    }


def check_that_only_statements_with_passwords_were_reset(lab, primary):
    recorded = psql(lab, primary, "select query from pg_stat_statements where query !~ '^select'", "keybuzz")
    assert "comment on role" in recorded
    assert TYPED_PASSWORD not in recorded
    assert "SCRAM-SHA-256" not in recorded
