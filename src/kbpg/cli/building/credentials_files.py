"""The `kbpg credentials` commands that change only local files, and the entry point of `replace-ca`."""

import sys
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated

import typer

from kbpg.cli.building.replace_ca import REPLACE_CA_NEEDS, replace_ca
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import (
    WithoutLostHostOption,
    command_group,
    command_with_subcommands,
    defers_to_subcommand,
)
from kbpg.common.errors import UsageError
from kbpg.common.local import EncodingError, decode_text
from kbpg.common.secret import Secret
from kbpg.credentials import edit, storage
from kbpg.credentials.gitignore import prepare_credentials_directory
from kbpg.credentials.model import BACKUP_KEY, EXTERNAL_SECRET_NAMES, NAMES, REQUIRED, ROLE_PASSWORD_PATTERN
from kbpg.engine.needs import NO_SESSION
from kbpg.engine.options import Options
from kbpg.inventory.load import load
lazy from kbpg.credentials.directory import CredentialsDirectory
lazy from kbpg.credentials.members import Member, clean_name, from_argument, select

app = command_group()
replace_ca_app = command_with_subcommands()
app.add_typer(replace_ca_app, name="replace-ca")
members_app = command_group("List, add and remove those who can decrypt the credentials.")
app.add_typer(members_app, name="members")

_KEY_HELP = "An SSH or age public key, or a file of them."
_Variable = Annotated[str, typer.Argument(metavar="NAME", help="A variable, such as BACKUP_S3_SECRET.")]
AFTER_REMOVAL = (
    "revoke their SSH access to the hosts",
    "kbpg credentials rotate all",
    "kbpg credentials replace-ca",
    "replace any keys and tokens for backup storage, an external etcd, alert receivers and the heartbeat",
    f"revoke their access to any backup repository: {BACKUP_KEY} cannot be rotated",
)


@replace_ca_app.callback()
@declares(REPLACE_CA_NEEDS)
def begin_ca_replacement(ctx: typer.Context, without: WithoutLostHostOption = None) -> None:
    """Replace a lost, leaked or expiring CA, at both sites, while the cluster keeps serving.

    This adds a new CA to ca.crt, and every service trusts both. Give that file to the clients, then run
    kbpg credentials replace-ca finish. If interrupted, run the same command again.
    """
    if defers_to_subcommand(ctx):
        return
    options: Options = replace(ctx.obj, without=tuple(without or ()))
    replace_ca(options, finish=False)


@replace_ca_app.command("finish")
@declares(REPLACE_CA_NEEDS)
def finish_ca_replacement(ctx: typer.Context, without: WithoutLostHostOption = None) -> None:
    """Switch to the new CA, once the clients have the new ca.crt.

    All certificates and keys are replaced, and the old CA is removed.
    """
    options: Options = replace(ctx.obj, without=tuple(without or ()))
    replace_ca(options, finish=True)


# --- set and unset ---


@app.command("set", context_settings={"allow_extra_args": True})  # a usage error would quote the secret
@declares(NO_SESSION)
def set_(ctx: typer.Context, name: _Variable) -> None:
    """Set a password or key in the credentials file, from a prompt or standard input."""
    known = (*NAMES, *sorted(EXTERNAL_SECRET_NAMES))
    if ctx.args or "=" in name:
        raise UsageError(
            "the value must not be an argument, where other users can see it",
            hint="enter it at the prompt, or pass it on standard input",
        )
    if name not in known and not ROLE_PASSWORD_PATTERN.fullmatch(name):
        raise UsageError("unknown variable", hint=f"use one of {', '.join(known)}, POSTGRES_ROLE_…_PASS")
    inventory = load(ctx.obj.inventory_path)
    path = inventory.credentials_path
    if edit.has_variable(path, name) and name == BACKUP_KEY:
        _confirm(ctx.obj, f"replace {name}, without which existing backups cannot be read")
    value = _read_value(ctx.obj, name)
    prepare_credentials_directory(inventory)
    _change_variable(ctx.obj, path, name, value)


@app.command()
@declares(NO_SESSION)
def unset(ctx: typer.Context, name: _Variable) -> None:
    """Remove a variable from the credentials file."""
    path = load(ctx.obj.inventory_path).credentials_path
    if name in REQUIRED:
        raise UsageError(f"{name} is required", hint=f"to change it: kbpg credentials set {name}")
    if not edit.has_variable(path, name):
        raise UsageError(f"{storage.locate(path)}: no such variable", hint="kbpg credentials show")
    _confirm(ctx.obj, f"remove {name}")
    _change_variable(ctx.obj, path, name, None)


def _read_value(options: Options, name: str) -> Secret:
    if prompter := Console.from_options(options).prompter:
        value = prompter.secret(f"{name}:")
        if value and value != prompter.secret("enter it again:"):
            raise UsageError("the values do not match")
        return value or Secret("")
    try:
        return Secret(decode_text(sys.stdin.buffer.read()).removesuffix("\n"))
    except EncodingError:
        raise UsageError("standard input is not valid UTF-8") from None


def _change_variable(options: Options, path: Path, name: str, value: Secret | None) -> None:
    changed = edit.set_variable(path, name, value)
    stored = storage.locate(path)
    if changed:
        lines = [Line(f"wrote {stored}", Style.GOOD), Line("next: kbpg plan", Style.HINT)]
    else:
        lines = [Line(f"{name} already has this value")]
    Console.from_options(options).report({"path": str(stored), "name": name, "changed": changed}, lines)


def _confirm(options: Options, action: str) -> None:
    require_confirmation(options, Console.from_options(options), f"{action}?", f"not confirmed: {action}")


# --- encrypt, decrypt and members ---


@app.command()
@declares(NO_SESSION)
def encrypt(
    ctx: typer.Context,
    keys: Annotated[list[str] | None, typer.Argument(metavar="KEY", help=_KEY_HELP)] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Also re-encrypt files that seem up to date.")
    ] = False,
) -> None:
    """Encrypt the passwords and private keys, so that they can be committed to git.

    The files are encrypted in the age format, to the given keys and the existing members. One of them must be yours:
    kbpg finds private keys in $KBPG_AGE_IDENTITY, or else in ~/.config/age/keys.txt and ~/.ssh/id_*.
    """
    directory = _open_directory(ctx.obj)
    team = list(dict.fromkeys([*directory.members(), *_parse_keys(keys or [])]))
    if not team:
        raise UsageError("no public key to encrypt to", hint="kbpg credentials encrypt ~/.ssh/id_ed25519.pub")
    changed = directory.encrypt(team, force=force)
    leaked = changed and directory.was_committed_unencrypted()
    warning = "git has unencrypted versions of these files: rotate the passwords and replace the CA"
    _report(ctx.obj, directory, changed, warnings=[warning] if leaked else [])


@app.command()
@declares(NO_SESSION)
def decrypt(ctx: typer.Context) -> None:
    """Stop using encryption, and store plain files again. No other command needs this."""
    directory = _open_directory(ctx.obj)
    _confirm(ctx.obj, f"replace the encrypted files in {directory.path} with plain ones")
    _report(ctx.obj, directory, directory.decrypt())


@members_app.command("list")
@declares(NO_SESSION)
def list_(ctx: typer.Context) -> None:
    """List the members' names and public keys."""
    _report(ctx.obj, _open_directory(ctx.obj), [])


@members_app.command()
@declares(NO_SESSION)
def add(
    ctx: typer.Context,
    keys: Annotated[list[str], typer.Argument(metavar="KEY", help=_KEY_HELP)],
    name: Annotated[
        str, typer.Option("--name", metavar="NAME", help="The member's name. Default: the key's comment.")
    ] = "",
) -> None:
    """Add members, and re-encrypt every file."""
    directory = _open_directory(ctx.obj, encrypted=True)
    team = {member.key: member for member in directory.members()}
    for member in _parse_keys(keys):
        team[member.key] = replace(member, name=clean_name(name)) if name else team.get(member.key, member)
    # Also for an existing member, who cannot read a file that was merged from another branch
    _report(ctx.obj, directory, directory.encrypt(list(team.values()), force=True))


@members_app.command()
@declares(NO_SESSION)
def remove(
    ctx: typer.Context,
    who: Annotated[list[str], typer.Argument(metavar="MEMBER", help="A name, a public key, or its file.")],
) -> None:
    """Remove members, re-encrypt every file, and list the secrets to replace."""
    directory = _open_directory(ctx.obj, encrypted=True)
    team = directory.members()
    leaving = {member for word in who for member in select(team, word)}
    staying = [member for member in team if member not in leaving]
    if not staying:
        raise UsageError(
            "cannot remove the last member", hint="to stop using encryption: kbpg credentials decrypt"
        )
    _report(ctx.obj, directory, directory.encrypt(staying), todo=AFTER_REMOVAL)


def _open_directory(options: Options, *, encrypted: bool = False) -> CredentialsDirectory:
    directory = CredentialsDirectory(load(options.inventory_path))
    if encrypted and not directory.members():
        raise UsageError(f"{directory.path} has no members yet", hint="kbpg credentials encrypt KEY…")
    return directory


def _parse_keys(words: Sequence[str]) -> list[Member]:
    return [member for word in words for member in from_argument(word)]


def _report(
    options: Options,
    directory: CredentialsDirectory,
    changed: Sequence[Path],
    *,
    warnings: Sequence[str] = (),
    todo: Sequence[str] = (),
) -> None:
    console = Console.from_options(options)
    team = directory.members()
    warnings = [*warnings, *(directory.warnings() if team else ())]
    document = {
        "directory": str(directory.path),
        "members": [asdict(member) for member in team],
        "changed": [str(file) for file in changed],
        "warnings": warnings,
        "next": todo,
    }
    lines = [Line(f"wrote {file}", Style.GOOD) for file in changed]
    width = max((len(member.name) for member in team), default=0)
    lines += [Line(f"{member.name or '-':<{width}}  {member.key}") for member in team]
    if not team:
        lines.append(Line(f"{directory.path} has no members: encryption is off"))
    if todo:
        lines.append(
            Line("removed members can still read the current secrets in git's history:", Style.WARNING)
        )
        lines += [Line(f"  {number}. {text}") for number, text in enumerate(todo, 1)]
    if team and changed:
        lines.append(Line(f"next: commit {directory.path}", Style.HINT))
    console.report(document, lines)
    if not options.json:
        console.log(Line(f"warning: {text}", Style.WARNING) for text in warnings)
