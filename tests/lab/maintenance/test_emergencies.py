"""A package, a host or the controller fails during maintenance."""

import time

from tests.lab.harness import DB, killed_on_exit
from tests.lab.host_packages import OFFER_UPGRADE, PACKAGE, local_apt_source
from tests.lab.layouts import power
from tests.lab.load import no_client_errors
from tests.lab.package_repository import package_repository
from tests.lab.stalls import run_as_printed

RUN = ("maintenance", "run", "--now")


def schedule(cluster, *tasks):
    cluster.edit(maintenance={"days": ["sun"], "start": "04:00", "tasks": list(tasks)})
    cluster.json("apply-all")


def await_reboot_request(cluster, host, process):
    def is_requested():
        assert process.poll() is None, process.communicate()
        return cluster.sh(host, "rm /run/reboot-requested && echo yes", check=False)

    cluster.until(is_requested, 180, "the reboot", interval=0.5)


def test_a_failed_setup_prevents_a_reboot_and_a_failed_reboot_prevents_no_failover(cluster):
    schedule(cluster, "packages", "reboots")
    primary = cluster.leader()
    replica, other = (host for host in DB if host != primary)
    with local_apt_source(cluster):
        cluster.sh(replica, f"POSTINST='test -e /var/tmp/debs/fixed'; {OFFER_UPGRADE}")
        for _ in range(2):
            reason = cluster.json(*RUN, code=1)["run"]["reason"]
            assert f"the setup of {PACKAGE} has not finished" in reason[0]
        assert "must not be rebooted" in cluster.kbpg("reboot", "--yes", "--host", replica).err
        hint = cluster.findings()["maintenance-failed"]["evidence"][-1]
        cluster.sh(replica, "touch /var/tmp/debs/fixed /run/reboot-required")
        run_as_printed({"remedy": hint.removeprefix("hint: ")})

        # The next boot restores this program
        cluster.sh(replica, r"printf '#!/bin/sh\ntouch /run/reboot-requested' > /usr/local/sbin/reboot")
        with killed_on_exit(cluster.start(*RUN)) as run:
            await_reboot_request(cluster, replica, run)
            assert "locked by" in cluster.kbpg("reboot", "--yes", "--host", other).err
            began = time.monotonic()
            run.terminate()
            assert "has not returned from its reboot" in run.communicate(timeout=120)[0]
            print(f"SIGTERM took {time.monotonic() - began:.1f} s")

    with killed_on_exit(cluster.start("reboot", "--yes", "--host", replica)) as reboot:
        await_reboot_request(cluster, replica, reboot)
        power("kill", replica)
        try:
            failover = cluster.kbpg("failover", "--to", other)  # it then finds that there is a primary
            print(failover.output)
            assert "took the lock from" in failover.err
            assert "another command has taken the lock" in reboot.communicate(timeout=120)[1]
        finally:
            power("start", replica)
    cluster.await_streaming(120)


def test_the_next_run_rolls_back_the_broken_image_of_a_killed_one(cluster):
    schedule(cluster, "certificates", "images")
    with package_repository(cluster) as repository:
        broken = repository.publish_broken()
        version = f"docker exec patroni dpkg-query --show {repository.PACKAGE} || true"
        with killed_on_exit(cluster.start(*RUN)):
            cluster.until(
                lambda: any(broken in each for each in cluster.everywhere(version, DB).values()),
                600,
                "a node runs the broken image",
                interval=1,
            )
        cluster.everywhere("flock --timeout 55 /run/kbpg.commands.lock true")
        assert cluster.json("status")["status"] == "degraded"
        with no_client_errors(cluster):
            cluster.interrupt("image-update.build", *RUN)  # it would now try the same image again
        assert broken not in {repository.installed_version(host) for host in DB}
    cluster.assert_healthy()
