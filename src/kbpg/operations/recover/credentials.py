"""Write the passwords, keys and certificates that the hosts have into the credentials directory."""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from kbpg.common.local import format_kbpg_command
from kbpg.common.secret import Secret
from kbpg.credentials import client_certificates, storage
from kbpg.credentials.certificate_store import CA_FILE, key_file_name
from kbpg.credentials.gitignore import ignore_secret, prepare_credentials_directory
from kbpg.engine.transport.host import Writer
from kbpg.engine.transport.trust import certificate_directory
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import CA
from kbpg.operations.recover import key_files
from kbpg.operations.recover.directory import NewFiles
from kbpg.operations.recover.gaps import Gap, shown_path
from kbpg.operations.recover.passwords import RecoveredPasswords


def _disputes(files: key_files.RecoveredFiles) -> Iterator[Gap]:
    for path, hosts in files.disputed.items():
        remedy = f"kbpg has used that of {hosts[0]}: check it before you apply the inventory"
        yield Gap(f"a verified {shown_path(path)}", f"{', '.join(hosts)} have different copies", remedy)


class CredentialsWriter:
    def __init__(self, inventory: Inventory, hosts: Mapping[str, Writer], new: NewFiles) -> None:
        self._inventory = inventory
        self._hosts = hosts
        self._new = new
        self._gaps: list[Gap] = []

    def write(self, passwords: RecoveredPasswords) -> list[Gap]:
        """Return what is still missing afterwards."""
        inventory = self._inventory
        prepare_credentials_directory(inventory)
        self._add_secrets({inventory.credentials_path: passwords.render()})
        if os.path.realpath(inventory.credentials_path) not in map(str, self._new.kept):
            self._gaps += self._password_gaps(passwords)
        named = key_files.recover_named_files(inventory, self._hosts)
        self._add_secrets(named.contents)
        for path in named.contents:
            if path.suffix != ".crt":
                ignore_secret(path)
        self._gaps += _disputes(named)
        for path in (each for each in named.missing if not each.exists()):
            remedy = "copy it there, or run this command again when more hosts are up"
            self._gaps.append(Gap(shown_path(path), "no reachable host has it", remedy))
        self._write_certificates()
        return self._gaps

    def _add_secrets(self, contents: Mapping[Path, Secret]) -> None:
        for path, content in contents.items():
            self._new.add_secret(path, content, self._inventory.credentials_path.parent)

    def _password_gaps(self, passwords: RecoveredPasswords) -> Iterator[Gap]:
        shown = shown_path(self._inventory.credentials_path)
        for name, why in passwords.problems.items():
            yield Gap(name, why, f"set it in {shown}, or remove that file and run this command again later")
        if passwords.unknown:
            yield Gap(
                f"the passwords of {', '.join(passwords.unknown)}",
                f"the hosts have only their verifiers, which are now in {shown}",
                "applications keep working, and kbpg leaves these passwords unchanged. For commands that log in as "
                "these roles, such as validate, replace the verifiers with the passwords",
                expected=True,
            )

    def _write_certificates(self) -> None:
        """Certificates from another CA than the directory's would be unusable there."""
        inventory = self._inventory
        certificates = key_files.recover_certificates(inventory, self._hosts)
        self._gaps += _disputes(certificates)
        found = certificates.contents
        ca = certificate_directory(inventory) / CA_FILE
        if ca in found:
            self._add_secrets({ca: found.pop(ca)})
        if os.path.realpath(ca) not in map(str, self._new.kept):
            self._add_secrets(found)
        clients = key_files.recover_client_certificates(inventory, self._hosts)
        if clients.issued or clients.revoked:
            client_certificates.save(
                inventory.pki_path, clients | client_certificates.load(inventory.pki_path)
            )
        if not any(map(inventory.is_proxy, self._hosts)):
            remedy = "run this command again when one is up"
            self._gaps.append(
                Gap("the trusted and the revoked client certificates", "no proxy is reachable", remedy)
            )
        if inventory.tls.certificates:
            directory = shown_path(ca.parent)
            remedy = f"a db host's stands in for it; put a new one, and any missing host's, in {directory}"
            self._gaps.append(Gap("kbpg's client certificate", "no host has it", remedy, expected=True))
        elif not storage.locate(inventory.pki_path / key_file_name(CA)).exists():
            command = format_kbpg_command(inventory.path, "credentials", "replace-ca")
            remedy = f"to issue and renew certificates again, run {command}"
            self._gaps.append(Gap("the CA's key", "no host has it", remedy, expected=True))
