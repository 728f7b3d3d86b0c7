"""Patroni's REST API and the poll of the other site during a replacement of the CA, with real TLS connections."""

import http.client
import os
import ssl
import threading
from dataclasses import replace
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest

from kbpg.credentials.certificate_store import SubjectAltNames
from kbpg.credentials.certificates.issuing import (
    certificate_pem,
    create_ca_certificate,
    issue_leaf_certificate,
    key_pem,
    new_key,
)
from kbpg.credentials.certificates.parsing import HOST_USAGES, CertificateRequirements
from kbpg.on_host.node import peer, tls
from kbpg.on_host.node.adapter import hooks

LOCAL = "127.0.0.1"


class Authority:
    """A CA, and one host's certificate and key. All CAs have the same name, as those of one cluster do."""

    def __init__(self, path):
        now, ca_key, key = datetime.now(UTC), new_key(), new_key()
        ca = create_ca_certificate(ca_key, "test", now)
        names = SubjectAltNames.from_strings([LOCAL])
        purpose = CertificateRequirements(names, HOST_USAGES)
        leaf = issue_leaf_certificate(key, "db", purpose, ca, ca_key, now)
        self.ca = certificate_pem(ca)
        self.leaf = certificate_pem(leaf) + key_pem(key).reveal().encode()
        path.mkdir()
        self.ca_file, self.leaf_file = path / "ca.crt", path / "leaf.pem"
        self.ca_file.write_bytes(self.ca)
        self.leaf_file.write_bytes(self.leaf)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.connection.getpeercert() else 403)
        self.send_header("Content-Length", "12")
        self.end_headers()
        self.wfile.write(b'{"epoch": 7}')


@pytest.fixture
def node(monkeypatch, tmp_path):
    """A server with the new CA's files, which sets up TLS as Patroni does."""
    monkeypatch.setattr(tls, "DIRECTORY", tmp_path)
    old, new = Authority(tmp_path / "old"), Authority(tmp_path / "new")
    for name, content in (("ca.crt", new.ca), ("server.crt", new.leaf), ("server.key", new.leaf)):
        (tmp_path / name).write_bytes(content)
        os.utime(tmp_path / name, (1, 1))

    class Server(ThreadingHTTPServer):
        patroni = SimpleNamespace(config={})

        def handle_error(self, *arguments):
            """A rejected handshake is expected."""

    monkeypatch.setattr(hooks.process, "certificates", tls.RestCertificates(), raising=False)
    replace(hooks.process_request, owner=Server, original=Server.process_request_thread).install()
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=new.ca_file)
    context.load_cert_chain(new.leaf_file)
    context.verify_mode = ssl.CERT_OPTIONAL
    with Server((LOCAL, 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield SimpleNamespace(old=old, new=new, port=server.server_port, config=server.patroni.config)
        server.shutdown()


def accepts(node, client):
    context = ssl.create_default_context(cafile=node.new.ca_file)
    context.load_cert_chain(client.leaf_file)
    connection = http.client.HTTPSConnection(LOCAL, node.port, context=context)
    try:
        connection.request("GET", "/")
        return connection.getresponse().status == 200
    except ssl.SSLError, ConnectionError:
        return False
    finally:
        connection.close()


def poll(node, trusting):
    return peer.fetch_report(LOCAL, 30, node.port, str(trusting.ca_file))


def test_the_rest_api_trusts_what_the_ca_file_has_now(node, tmp_path):
    for time, trusted in enumerate(([node.new], [node.new, node.old], [node.old], [node.new]), 1):
        (tmp_path / "ca.crt").write_bytes(b"".join(each.ca for each in trusted))
        os.utime(tmp_path / "ca.crt", (time, time))
        assert [each for each in (node.new, node.old) if accepts(node, each)] == trusted


def test_only_the_other_sites_nodes_get_the_former_certificate(node, tmp_path):
    (tmp_path / "former.pem").write_bytes(node.old.leaf)
    with pytest.raises(ssl.SSLCertVerificationError):
        poll(node, node.old)
    node.config["kbpg"] = {
        "site": {"peer_db": f"192.0.2.1 {LOCAL}", "postgresql_port": 5432, "patroni_port": 8008}
    }
    assert poll(node, node.old) == {"epoch": 7}
    (tmp_path / "former.pem").unlink()
    assert poll(node, node.new) == {"epoch": 7}


def test_the_poll_also_trusts_the_former_ca(node):
    node.old.ca_file.with_name("former-ca.crt").write_bytes(node.new.ca)
    assert poll(node, node.old) == {"epoch": 7}
