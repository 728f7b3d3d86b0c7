"""Real builds from a signed repository on this machine."""

import pytest
from tests.fakes.apt_repository import apt_repository
from tests.lab.commands import run

pytestmark = pytest.mark.layout("single")


def test_an_extension_comes_only_from_a_source_with_its_own_key(cluster, tmp_path):
    (host,) = cluster.db

    def use_sources(**suites):
        sources = [
            {"name": name, "deb": f"{repository.url} {suite} main", "key": str(tmp_path / name)}
            for name, suite in suites.items()
        ]
        cluster.set("build", network="host", packages=["zstd"], apt_sources=sources)

    with apt_repository() as repository:
        for name in ("vendor", "other"):
            (tmp_path / name).write_bytes(repository.new_key(name).replace(b"\n", b"\r\n"))
        for suite, signer in {f"trixie-{cluster.major}": "vendor", "signed": "vendor", "plain": None}.items():
            repository.publish(suite, signer, cluster.major)
        use_sources(vendor="CODENAME-MAJOR")
        cluster.set("postgresql", extension_packages=[{"name": "greeting", "package": "greeting-MAJOR"}])
        cluster.edit(databases=[{"name": "keybuzz", "extensions": ["greeting"]}])
        run(cluster, "apply-all", "--yes")
        assert cluster.one(host, 6432, "select greeting()") == "hello"
        cluster.sh(host, "docker exec patroni ls /usr/bin/zstd /etc/ssl/certs/ca-certificates.crt")

        (tmp_path / "vendor").unlink()
        run(cluster, "status")
        (tmp_path / "vendor").write_text(cluster.sh(host, "cat /opt/keybuzz/patroni/apt-vendor.asc"))
        run(cluster, "plan")

        started = cluster.started()
        for suite, cause in {"signed": "Missing key", "plain": "is not signed"}.items():
            use_sources(vendor="CODENAME-MAJOR", other=suite)
            output = " ".join(run(cluster, "apply-all", "--yes", code=1).output.split())
            print(output)
            assert cause in output
            assert "hint: check deb and key of other" in output
        assert cluster.started() == started
