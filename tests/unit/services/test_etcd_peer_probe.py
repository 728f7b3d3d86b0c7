"""The probe of etcd's peer port, which drops a client whose certificate names another address."""

import socket
import ssl
import threading
from datetime import UTC, datetime

import pytest
from tests.fakes.pki_scenario import Store
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.trust import Trust
from kbpg.services.etcd import reaches_peer


@pytest.mark.parametrize("certificate_lost", [False, True])
def test_the_handshake_is_enough_only_with_a_db_hosts_certificate(tmp_path, certificate_lost):
    store = Store(tmp_path / "pki")
    store.run(datetime.now(UTC))
    if certificate_lost:
        (store.directory / "kbpg.crt").unlink()
    host = LocalHost(name="db-2")
    host.trust = Trust(store.directory, "require", db_names=("db-1", "db-2"))
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(store.directory / "db-3.crt", store.directory / "db-3.key")
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def drop_after_handshake():
            with listener.accept()[0] as plain:
                serving.wrap_socket(plain, server_side=True).close()

        serving.num_tickets = 0  # the client may be gone before it could receive one
        server = threading.Thread(target=drop_after_handshake)
        server.start()
        peer = f"127.0.0.1:{listener.getsockname()[1]}"
        assert reaches_peer(host, HANG_TIMEOUT, peer) == certificate_lost
        server.join()
    assert not reaches_peer(host, HANG_TIMEOUT, peer)
