"""A real rsyslog on a lab host, which accepts TLS with client certificates."""

import subprocess

from tests.fakes.syslog_certificates import create_certificates
from tests.lab.harness import PROXIES

from kbpg.inventory.load import load

HOST = PROXIES[1]
HOME = "/opt/keybuzz/rsyslog"
IMAGE = "lab-cache:rsyslog"
DOCKERFILE = """
COPY build-ca.crt /
RUN if [ -s /build-ca.crt ]; then trust="-o Acquire::https::CAInfo=/build-ca.crt"; fi; \
    apt-get $trust update && apt-get $trust install -y --no-install-recommends rsyslog rsyslog-openssl
# Ubuntu's AppArmor profile confines /usr/sbin/rsyslogd in containers too, and would deny access to /r.
RUN cp /usr/sbin/rsyslogd /usr/local/sbin/
"""
CONFIG = r"""
global(defaultNetstreamDriverCAFile="/r/ca.crt" defaultNetstreamDriverCertFile="/r/server.crt"
       defaultNetstreamDriverKeyFile="/r/server.key" net.enableDNS="off")
module(load="imtcp" streamDriver.name="ossl" streamDriver.mode="1" streamDriver.authMode="x509/certvalid")
input(type="imtcp" port="6514")
template(name="fields" type="string" string="%hostname% %app-name% %syslogseverity-text% %msg%\n")
action(type="omfile" file="/r/received" template="fields")
"""


def start_rsyslog(cluster, directory):
    inventory = load(cluster.inventory)
    bundle = inventory.ca_bundle_path
    (directory / "build-ca.crt").write_bytes(bundle.read_bytes() if bundle else b"")
    (directory / "Dockerfile").write_text(f"FROM {inventory.images.debian}{DOCKERFILE}")
    (directory / "rsyslog.conf").write_text(CONFIG)
    (directory / "received").touch()
    create_certificates(directory, cluster.addresses[HOST])
    arguments = [f"--build-arg={name}={value}" for name, value in inventory.build.args.items()]
    subprocess.run(
        ["docker", "build", "-q", "--network=host", *arguments, "-t", IMAGE, directory], check=True
    )
    subprocess.run(["sh", "-c", f"docker save {IMAGE} | docker exec -i kbpg-{HOST} docker load"], check=True)
    subprocess.run(["docker", "cp", directory, f"kbpg-{HOST}:{HOME}"], check=True)
    command = "rsyslogd -n -i NONE -f /r/rsyslog.conf"
    options = f"--name rsyslog --restart unless-stopped --network host -v {HOME}:/r"
    cluster.sh(HOST, f"docker run -d {options} {IMAGE} {command}")


def received(cluster, pattern):
    """Return the distinct matches."""
    return set(cluster.sh(HOST, f'grep -aoE "{pattern}" {HOME}/received', check=False).splitlines())


def configure_shipping(cluster, directory):
    cluster.set(
        "log_shipping",
        receiver=cluster.addresses[HOST],
        ca=str(directory / "ca.crt"),
        certificate=str(directory / "client.crt"),
        key=str(directory / "client.key"),
    )
