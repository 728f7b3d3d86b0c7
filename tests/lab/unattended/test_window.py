"""A maintenance window under load, started by the generated timer in a real systemd."""

import shutil

import pytest
from tests.lab.harness import DB
from tests.lab.incidents import await_alert, firing_alerts
from tests.lab.load import no_client_errors
from tests.lab.package_repository import package_repository
from tests.lab.systemd import running_timer
from tests.lab.windows import days_left, open_window_with_expiring_certificates, shared_files


@pytest.mark.layout("monitored")
def test_the_timer_updates_an_image_and_certificates_and_a_broken_image_raises_the_alert(cluster, tmp_path):
    open_window_with_expiring_certificates(cluster, ["certificates", "images"])
    files = shared_files(cluster)
    unit = cluster.json("maintenance", "units", "--user", str(tmp_path))["files"][0].removesuffix(".service")

    with package_repository(cluster) as repository:
        version = repository.publish_update()
        with no_client_errors(cluster), running_timer(tmp_path, unit) as service:
            code = service.await_exit_code(900)
            print(service)
            assert code == "0"
        assert {repository.installed_version(host) for host in DB} == {version}
        assert min(days_left(cluster)) > 800

        started = cluster.started()
        with running_timer(tmp_path, unit) as service:
            assert service.await_exit_code(120) == "0", str(service)
        assert "this window has had its run" in str(service)

        assert shared_files(cluster) == files
        shutil.rmtree(cluster.directory / ".kbpg")  # which makes this a colleague's checkout
        assert not cluster.changed(cluster.kbpg("plan", "--json"))
        assert not cluster.changed(cluster.kbpg("apply-all", "--json"))
        assert cluster.started() == started
        assert "MaintenanceFailed" not in firing_alerts(cluster)

        repository.publish_broken()
        with no_client_errors(cluster):
            run = cluster.json("maintenance", "run", "--now", code=1)["run"]
            print(*run["reason"], sep="\n")
        assert cluster.started() != started
        assert {repository.installed_version(host) for host in DB} == {version}
    await_alert(cluster, "MaintenanceFailed")
    assert "maintenance-failed" in cluster.findings()
    assert not cluster.changed(cluster.kbpg("plan", "--json"))
