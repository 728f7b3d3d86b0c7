"""Check which CA the services present and trust."""

import shutil
import socket
import ssl

import psycopg
import pytest

REPLACE = ("credentials", "replace-ca")
FINISH = (*REPLACE, "finish")


def copy_pki(lab, target):
    return shutil.copytree(lab.ca.parent, target)


def assert_verifies(lab, ca_file):
    for proxy in lab.proxies:
        for port in (5432, 6432):
            assert lab.one(proxy, port, "select 1", sslmode="verify-full", sslrootcert=str(ca_file))


def assert_does_not_verify(lab, ca_file):
    for proxy in lab.proxies:
        for port in (5432, 6432):
            with pytest.raises(psycopg.OperationalError, match="certificate verify failed"):
                lab.connect(proxy, port, sslmode="verify-full", sslrootcert=str(ca_file))


def accepts_client(lab, host, port, pki):
    """Return whether a service completes a handshake with the first db host's certificate from `pki`."""
    context = ssl.create_default_context(cafile=lab.ca)
    context.load_cert_chain(pki / f"{lab.db[0]}.crt", pki / f"{lab.db[0]}.key")
    with (
        socket.create_connection((lab.addresses[host], port), timeout=1) as plain,
        context.wrap_socket(plain, server_hostname=host) as secure,
    ):
        try:
            return bool(secure.recv(1))  # with TLS 1.3, a rejection follows the handshake
        except TimeoutError:
            return True
        except ssl.SSLError, ConnectionResetError:
            return False


def assert_only_new_files(lab, old):
    """No host has the old CA, an old key, or a file that was kept for the other site."""
    lines = [file.read_text().splitlines()[1] for file in (old / "ca.crt", *old.glob("*.key"))]
    patterns = " ".join(f"-e '{line}'" for line in lines)
    files = "find /opt/keybuzz -name pgdata* -prune -o \\( -name '*.crt' -o -name '*.key' -o -name '*.pem' \\) -print"
    found = lab.everywhere(f"set -f; {files} | xargs grep -lF {patterns}; true", (*lab.db, *lab.proxies))
    assert not "".join(found.values()).strip(), found
    assert not list(lab.ca.parent.glob("ca.*.*"))
