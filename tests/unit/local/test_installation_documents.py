"""The requirements and the installation guides agree with the code and with the other pages."""

import json
import re
import subprocess
from pathlib import Path

import pytest
from tests.fakes.small_cluster import context

from kbpg.services.templates import templates_directory
from kbpg.steps.s01_prepare import host_requirements

ROOT = Path(__file__).parents[3]
EVERY_SERVICE = """\
backup: {repositories: [{type: host}, {type: directory, path: /mnt/backups}], from_replica: true}
monitoring: {server: px-1}
"""


def page(name):
    return (ROOT / name).read_text(encoding="utf-8")


def blocks(name, language):
    return re.findall(rf"^```{language}\n(.*?)^```", page(name), re.DOTALL | re.MULTILINE)


def hcloud_calls(containing):
    """Run a block of the Hetzner page, and return the arguments of each call of `hcloud`."""
    (block,) = (each for each in blocks("docs/hetzner.md", "sh") if containing in each)
    script = f'hcloud() {{ echo "$*"; }}; alias ssh-keygen=:; PATH=/nonexistent\n{block}'
    return subprocess.check_output(["sh", "-ec", script], text=True).splitlines()


def option(call, name):
    return re.search(rf"--{name} (\S+)", call)[1]


@pytest.mark.parametrize(("hosts", "row"), [("db", "db hosts"), ("proxies", "proxies")])
def test_the_requirements_list_the_ports_that_plan_checks(hosts, row):
    clusters = [context(f"consensus: {store}\n{EVERY_SERVICE}") for store in ("etcd", "raft")]
    checked = {
        required.port
        for cluster in clusters
        for host in getattr(cluster.inventory, hosts)
        for required in host_requirements(cluster, host).ports
    }
    listed = re.search(rf"\| free ports on {row} \|(.*)", page("docs/production.md"))[1]
    assert set(map(int, re.findall(r"\d+", listed))) == checked


def test_the_bucket_is_created_first():
    assert re.search("^## (.*)", page("docs/hetzner.md"), re.MULTILINE)[1].startswith("Create the bucket")


@pytest.mark.external
def test_each_server_is_attached_before_it_starts():
    calls = [each for each in hcloud_calls("server create") if each.startswith("server ")]
    assert [each.split()[1] for each in calls] == ["create", "attach-to-network", "poweron"] * 6
    for create in calls[::3]:
        assert "--start-after-create=false" in create
        assert "--ssh-key controller" in create


def test_the_controller_is_set_up_before_it_is_used():
    steps = [
        "--public-key-from-file controller_key.pub",
        "scp controller_key",
        "hcloud server ssh controller",
        "hcloud context create",
        "install.md#install-python",
        "install.md#install-kbpg",
        "ssh root@10.0.0.120",
        "kbpg init",
        "install.md#build-the-cluster",
    ]
    assert re.search(".*".join(map(re.escape, steps)), page("docs/hetzner.md"), re.DOTALL)


def test_the_guide_installs_kbpg_as_the_readme_does():
    (installation,) = (each for each in blocks("README.md", "sh") if "pip install" in each)
    assert installation in page("docs/install.md")


@pytest.mark.external
def test_the_load_balancer_has_the_health_checks_that_haproxy_serves():
    ports = context().inventory.ports
    calls = hcloud_calls("--health-check")
    paths = {int(option(each, "listen-port")): option(each, "health-check-http-path") for each in calls}
    assert paths == {ports.primary: "/ready/primary", ports.replicas: "/ready/replicas"}
    for path in paths.values():
        assert path in page("docs/connecting.md")
        assert f"{{ path {path}" in (templates_directory() / "haproxy/haproxy.cfg.j2").read_text()
    failover = int(re.search(r"(\d+) s for `instant` and `fast`", page("docs/connecting.md"))[1])
    for call in calls:
        assert int(option(call, "health-check-port")) == ports.stats
        interval = int(option(call, "health-check-interval").removesuffix("s"))
        assert interval * (int(option(call, "health-check-retries")) - 1) > failover


def test_the_bucket_policy_denies_what_would_unlock_backups_and_nothing_that_kbpg_needs():
    key_policy, bucket_policy = (json.loads(each) for each in blocks("docs/object-lock.md", "json"))

    def actions(policy, effect):
        return {name for each in policy["Statement"] if each["Effect"] == effect for name in each["Action"]}

    denied = actions(bucket_policy, "Deny")
    assert not denied & actions(key_policy, "Allow")
    assert denied >= actions(key_policy, "Deny") | {
        "s3:PutBucketPolicy",
        "s3:DeleteBucketPolicy",
        "s3:PutBucketVersioning",
        "s3:PutBucketObjectLockConfiguration",
        "s3:PutLifecycleConfiguration",
    }
    for statement in bucket_policy["Statement"]:
        assert statement["Principal"] == {"AWS": ["arn:aws:iam:::user/pPROJECT_ID:ACCESS_KEY"]}
