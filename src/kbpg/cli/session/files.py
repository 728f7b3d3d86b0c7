"""Read the inventory, the credentials and the certificates on the controller."""

from dataclasses import replace

from kbpg.common.errors import CredentialsError
from kbpg.credentials import rotation
from kbpg.credentials.file import (
    ParsedCredentialsFile,
    check_users_match_inventory,
    complete_credentials,
    raise_if_user_secrets_needed,
)
from kbpg.credentials.file import load as load_credentials
from kbpg.credentials.model import ExtraSecrets, generate
from kbpg.engine.context import Context, Scope, TransactionPolicy
from kbpg.engine.options import Options
from kbpg.engine.transport.trust import Trust
from kbpg.inventory.load import load
from kbpg.inventory.types import CLIENT
lazy from kbpg.credentials.certificates.loading import pki_for_inventory
lazy from kbpg.credentials.external_services import load_etcd_certificates


def read_context(
    options: Options,
    *,
    credentials_exist: bool = False,
    early: bool = False,
    new_keys: bool = False,
    lenient: bool = False,
    salvaging: bool = False,
    secrets: frozenset[str] | None = None,
) -> tuple[Context, ParsedCredentialsFile | None]:
    """Read the inventory, credentials and certificates. Nothing is written. Raises `InputError`.

    Missing passwords are generated in memory, unless `credentials_exist` is set. `early` reissues in memory the
    certificates that expire soon, and `new_keys` all; otherwise expired ones are not an error. `lenient`: keys that
    other users can read are not an error. See `Access.SALVAGE` and `Needs.secrets` for the others.
    """
    inventory = load(options.inventory_path)
    for name in sorted(options.limit):
        inventory.host(name)
    cluster = inventory.cluster
    extra_secrets = replace(ExtraSecrets.from_inventory(inventory), used=secrets)
    found = load_credentials(inventory.credentials_path, extra_secrets)
    if found:
        check_users_match_inventory(found, superuser=cluster.superuser, app_user=cluster.app_user)
    elif salvaging:
        extra_secrets = replace(extra_secrets, external=())
    else:
        raise_if_user_secrets_needed(inventory.credentials_path, extra_secrets)
    if found and not found.has_only_external_secrets:
        credentials = complete_credentials(found)
    else:
        given = found.values if found else {}
        credentials = generate(cluster.superuser, cluster.app_user, extra_secrets, given)
    pki = pki_for_inventory(inventory, early=early, renew=new_keys, lenient=lenient)
    context = Context(
        inventory,
        credentials,
        scope=Scope(options.limit),
        transactions=TransactionPolicy(options.cut_transactions, options.cut_command),
        pki=pki,
        etcd_certificates=load_etcd_certificates(inventory, lenient=lenient),
        capabilities=options.capabilities,
    )
    context = with_unfinished_rotation(context, found)
    if credentials_exist:
        require_complete_credentials(context, found)
    return context, found


def with_unfinished_rotation(context: Context, found: ParsedCredentialsFile | None) -> Context:
    """Return the context with both the new and the previous passwords if a rotation is unfinished.

    `found` is the old credentials file. Raises `CredentialsError` if the new one is unusable or the only one left.
    """
    inventory = context.inventory
    new = rotation.load_unfinished_rotation(
        inventory.credentials_path, found.extra_secrets if found else ExtraSecrets.from_inventory(inventory)
    )
    if new is None:
        return context
    if found is None:
        raise CredentialsError(
            f"{inventory.credentials_path}: no such file, but an interrupted rotation left {new.path.name}",
            hint=f"restore the old file from your backup, then run: {rotation.RESUME_COMMAND}",
        )
    changed = rotation.changed_variables(found, new)
    if rotation.ROTATED_SEPARATELY in changed and len(changed) > 1:
        raise CredentialsError(
            f"{new.path}:{new.lines[rotation.ROTATED_SEPARATELY]}: {rotation.ROTATED_SEPARATELY} and other "
            "passwords differ from "
            f"{found.path.name}, but {rotation.ROTATED_SEPARATELY} must be rotated separately",
            hint=f"set the same {rotation.ROTATED_SEPARATELY} in both files",
        )
    check_users_match_inventory(
        new, superuser=inventory.cluster.superuser, app_user=inventory.cluster.app_user
    )
    return replace(context, credentials=replace(complete_credentials(new), previous=context.credentials))


def require_complete_credentials(context: Context, found: ParsedCredentialsFile | None) -> None:
    if found is None or found.missing_needed_names:
        what = f"{', '.join(found.missing_needed_names)} missing" if found else "no such file"
        raise CredentialsError(f"{context.inventory.credentials_path}: {what}", hint="run kbpg step 00 first")


def require_client_certificate(context: Context) -> None:
    trust = Trust.from_inventory(context.inventory)
    if trust.client_name is None:
        raise CredentialsError(
            f"{trust.directory} has neither {CLIENT}.crt nor the certificate of a db host, and Patroni requires one",
            hint="restore the directory from a backup, or run kbpg recover",
        )
