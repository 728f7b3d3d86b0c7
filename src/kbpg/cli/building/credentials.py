"""`kbpg credentials`: show, rotate and recover passwords, renew certificates."""

import getpass
import json
import sys
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Annotated, Any

import typer

from kbpg.cli import output
from kbpg.cli.applying.all_sites import AllSites, Target, open_all_sites, whole_system_command
from kbpg.cli.applying.apply import connect_and_apply
from kbpg.cli.applying.apply_all_sites import run_at_each_site
from kbpg.cli.applying.apply_run import Applied, ApplyRequest
from kbpg.cli.building import credentials_files
from kbpg.cli.console import Console, Line, Style, print_stderr, print_unmasked, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import WithoutLostHostOption, command_group
from kbpg.cli.output import StepPrinter
from kbpg.cli.session import Session, read_context
from kbpg.cli.session_setup import open_session_with_spinner
from kbpg.common.errors import CredentialsError, Exit, KbpgError, Refused, UsageError
from kbpg.common.secret import MASK, Secret
from kbpg.credentials import file, rotation, storage
from kbpg.credentials.file import (
    ParsedCredentialsFile,
    check_users_match_inventory,
    quote,
)
from kbpg.credentials.gitignore import prepare_credentials_directory
from kbpg.credentials.model import USERS, ExtraSecrets, role_password_name
from kbpg.credentials.rotation import ROTATABLE_PASSWORDS, ROTATED_SEPARATELY
from kbpg.engine.context import Context
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.needs import NO_SESSION, READ_LOST_FILES, Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.preparation import ExplainUnreachable
from kbpg.inventory.access_rules import database_of_role
from kbpg.inventory.load import load
from kbpg.inventory.topology import SiteRole
from kbpg.operations import credential_recovery, password_rotation, rotation_series
from kbpg.operations.credential_recovery import APP_PASSWORD, RecoveredSecrets
from kbpg.operations.rotation_series import BOTH_FILES_KEPT, Operator, RotationSeries, SiteSession
from kbpg.services.site_changes import SharedChange
from kbpg.steps.rotation import certificate_steps

ROTATION_NEEDS_ALL_HOSTS = "all hosts must be reachable, because a new password is verified on each"

app = command_group("Show, set, rotate, recover and encrypt passwords, and renew certificates.")
app.add_typer(credentials_files.app)

RENEW_TLS_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={Situation.STANDBY_SITE, Situation.UPGRADE, Situation.MISSING_CREDENTIALS},
    effects={Effect.RENEWS_CERTIFICATES, Effect.REPLACES_KEYS},
)
ROTATE_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={Situation.STANDBY_SITE, Situation.PASSWORD_ROTATION},
    effects={Effect.PAUSES_CLIENTS, Effect.ROTATES_PASSWORDS},
)
RESUME_ROTATION_NEEDS = ROTATE_NEEDS.with_effects(Effect.LEAVES_OUT_LOST_HOSTS)


@app.command()
@declares(NO_SESSION)
def show(
    ctx: typer.Context,
    show_passwords: Annotated[
        bool, typer.Option("--show-passwords", "--show-password", help="Print the passwords instead of ***.")
    ] = False,
) -> None:
    """Validate the credentials file and print its contents."""
    found = _load_credentials_file(ctx)
    values = {
        name: secret.reveal() if show_passwords or name in USERS else MASK
        for name in dict.fromkeys((*found.expected_names, *found.values))
        if (secret := found.values.get(name))
    }
    if ctx.obj.json:
        everything = {name: values.get(name) for name in dict.fromkeys((*found.expected_names, *values))}
        mode = None if found.mode is None else f"{found.mode:04o}"
        document = {"path": str(found.path), "mode": mode, "credentials": everything}
        print_unmasked(json.dumps(document, indent=2, ensure_ascii=False))
        return
    for name, value in values.items():
        print_unmasked(f"{name}={value if value == MASK else quote(value)}")
    _print_file_warnings(found)


@app.command()
@declares(NO_SESSION)
def path(ctx: typer.Context) -> None:
    """Print the path of the credentials file, whether it exists or not."""
    place = storage.locate(load(ctx.obj.inventory_path).credentials_path)
    print_unmasked(
        json.dumps({"path": str(place), "exists": place.is_file()}) if ctx.obj.json else str(place)
    )


@app.command()
@declares(READ_LOST_FILES)
def recover(
    ctx: typer.Context,
    ask_app_password: Annotated[
        bool,
        typer.Option(
            "--ask-app-password",
            help="Read the application's password from standard input, and verify it against the server.",
        ),
    ] = False,
    new_app_password: Annotated[
        bool,
        typer.Option(
            "--new-app-password", help="Generate a new application password; apply-all then sets it."
        ),
    ] = False,
) -> None:
    """Recreate a lost credentials file from the hosts. No password is printed.

    This needs the inventory. If that is lost too, use kbpg recover. To restore data from a backup, use kbpg restore.
    """
    options: Options = ctx.obj
    if ask_app_password and new_app_password:
        raise UsageError("--ask-app-password and --new-app-password cannot be combined")
    context, found = read_context(options, salvaging=True)
    if found is not None and not found.has_only_external_secrets:
        raise CredentialsError(
            f"{found.path}: already exists", hint="if it is the wrong file, move it away first"
        )
    with Console.from_options(options) as console:
        seen = _read_credentials_from_hosts(console, options, context)
        if refusal := credential_recovery.why_not_recover(context, seen):
            raise refusal
        console.log(format_password_sources(context, seen))
        password = _obtain_app_password(context, seen, ask=ask_app_password, new=new_app_password)
        _write_recovered_credentials(context, found, seen, password)
        document = _recovery_result_to_json(context, seen, password)
        console.report(document, _format_recovery_result(context, seen, password))


@app.command("renew-tls")
@declares(RENEW_TLS_NEEDS)
def renew_tls(ctx: typer.Context) -> None:
    """Replace all certificates and keys, one host at a time; also recovers from expired certificates.

    Clients see no error, and open connections stay open. A second site follows the source.
    The CA stays. apply-all also renews certificates, once they have less than 15 months left.
    """
    if (own := load(ctx.obj.inventory_path).user_certificates_path) is not None:
        raise UsageError(
            f"kbpg does not manage the certificates in {own}",
            hint="replace them there, then run kbpg apply-all",
        )
    options: Options = ctx.obj
    with open_all_sites(options, alone=bool(options.limit)) as sites:

        def renew(target: Target) -> Applied:
            steps = certificate_steps(read_context(target.options, new_keys=True)[0])
            return connect_and_apply(
                target.options,
                sites.console,
                ApplyRequest(steps),
                RENEW_TLS_NEEDS,
                doing="credentials renew-tls",
            )

        code = run_at_each_site(sites, SharedChange("new certificates", ("credentials", "renew-tls")), renew)
    raise typer.Exit(code)


@app.command()
@declares(ROTATE_NEEDS)
def rotate(
    ctx: typer.Context,
    what: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="WHAT",
            help="app, superuser, replication, rewind, pgbouncer, rest, raft, role NAME (from the inventory), "
            "or all. raft restarts every db host in turn, including the primary: see docs/credentials.md.",
        ),
    ] = None,
) -> None:
    """Rotate passwords one at a time, while the cluster keeps serving; at both sites if there are two.

    The credentials file is replaced only after each new password is verified to work and each old one to fail.
    Until then the new ones are in postgres.env.new. If interrupted, run kbpg credentials resume-rotation.
    """

    raise typer.Exit(rotate_passwords(ctx.obj, what or [], resume=False))


@app.command("resume-rotation")
@declares(RESUME_ROTATION_NEEDS)
def resume_rotation(ctx: typer.Context, without: WithoutLostHostOption = None) -> None:
    """Finish an interrupted rotation."""
    options: Options = replace(ctx.obj, without=tuple(without or ()))
    raise typer.Exit(rotate_passwords(options, [], resume=True))


def _load_credentials_file(ctx: typer.Context) -> ParsedCredentialsFile:
    """Return the credentials file, checked against the inventory; raises InputError."""
    inventory = load(ctx.obj.inventory_path)
    found = file.load(inventory.credentials_path, ExtraSecrets.from_inventory(inventory))
    if found is None:
        raise CredentialsError(
            f"{inventory.credentials_path}: no such file", hint="kbpg step 00 generates the credentials"
        )
    check_users_match_inventory(
        found, superuser=inventory.cluster.superuser, app_user=inventory.cluster.app_user
    )
    return found


def _print_file_warnings(found: ParsedCredentialsFile) -> None:
    if (pending := rotation.pending_file_path(found.path)).exists():
        print_stderr(f"{found.path}: a rotation is unfinished; the new passwords are in {pending}")
    if storage.has_members(found.path.parent) and (plain := storage.plain_path(found.path)).exists():
        print_stderr(f"{plain}: not encrypted; run kbpg credentials encrypt")
    if found.missing_names:
        print_stderr(f"{found.path}: kbpg step 00 will add {', '.join(found.missing_names)}")
    if found.is_accessible_to_others:
        print_stderr(
            f"{found.path}: mode {found.mode:04o} gives other users access; kbpg step 00 sets it to 0600"
        )


# --- credentials recover ---


def _read_credentials_from_hosts(console: Console, options: Options, context: Context) -> RecoveredSecrets:
    with open_session_with_spinner(
        options, console, "credentials recover", READ_LOST_FILES, then="reading the hosts"
    ) as session:
        runtime = make_cluster_runtime(context, session.hosts, session.controller)
        seen = credential_recovery.read_secrets_from_hosts(runtime)
    console.stop_spinner()
    return seen


def _recovery_result_to_json(
    context: Context, seen: RecoveredSecrets, password: Secret | None
) -> dict[str, Any]:
    return {
        "path": str(storage.locate(context.inventory.credentials_path)),
        "recovered": sorted(seen.passwords),
        "kept": [APP_PASSWORD] if password else [],
        "new": [] if password else [APP_PASSWORD],
    }


def format_password_sources(context: Context, seen: RecoveredSecrets) -> list[Line]:
    """Return where each password was found, and whether it matches the server's verifier."""
    words = {
        True: ", matches the server's verifier",
        None: "",
        False: ", does not match the server's verifier",
    }
    fits = credential_recovery.match_passwords_to_verifiers(context, seen)
    return [
        Line(f"{name}: found on {', '.join(hosts)}{words[fits.get(name)]}")
        for name, hosts in seen.sources.items()
    ]


def _obtain_app_password(context: Context, seen: RecoveredSecrets, *, ask: bool, new: bool) -> Secret | None:
    """Return the application's password, or None to generate one. Raises `Refused` if neither was requested."""
    user = context.inventory.cluster.app_user
    if new or (seen.verifiers and user not in seen.verifiers):
        return None
    if not ask:
        raise Refused(
            f"nothing was written: {APP_PASSWORD} is not stored on any host; the server has only its verifier",
            hint="--ask-app-password reads it from standard input (your applications have it) and verifies it; "
            "--new-app-password generates a new one, which apply-all then sets",
        )
    prompt = f"password of {user}: "
    given = getpass.getpass(prompt) if sys.stdin.isatty() else sys.stdin.readline().rstrip("\n")
    if not credential_recovery.is_application_password(context, seen, Secret(given)):
        raise Refused(f"nothing was written: wrong password for {user}")
    return Secret(given)


def _write_recovered_credentials(
    context: Context, begun: ParsedCredentialsFile | None, seen: RecoveredSecrets, password: Secret | None
) -> None:
    """Validate the new file as other commands would, then write it. The user's entries in `begun` are kept."""
    path = context.inventory.credentials_path
    text = file.render(credential_recovery.build_credentials(context, seen, password), begun)
    file.parse(text.reveal(), path=path)
    prepare_credentials_directory(context.inventory)
    file.write(path, text)


def _format_recovery_result(context: Context, seen: RecoveredSecrets, password: Secret | None) -> list[Line]:
    lines = [
        Line(f"wrote {storage.locate(context.inventory.credentials_path)}; keep a copy of it", Style.GOOD)
    ]
    if password is None:
        user = context.inventory.cluster.app_user
        lines.append(
            Line(
                f"the next kbpg apply-all sets a new password for {user}: update your applications",
                Style.WARNING,
            )
        )
    missing = [role_password_name(role) for role in context.inventory.login_roles if seen.verifiers.get(role)]
    for name in (*missing, *credential_recovery.missing_external_keys(context, seen)):
        lines.append(Line(f"{name}: not found on any host; add it to the file manually", Style.WARNING))
    return [*lines, Line("next: kbpg plan", Style.HINT)]


# --- credentials rotate ---


def rotate_passwords(options: Options, words: Sequence[str], *, resume: bool) -> int:
    """Rotate the passwords that `words` name, or finish an interrupted rotation. Return the exit code."""
    context, found = read_context(options, credentials_exist=True)
    names = _parse_password_names(context, words, resume=resume)
    if resume and context.credentials.previous is None:
        return _report_nothing_to_resume(options)
    begun = rotation_series.interrupted_names(found) if found else ()
    if begun:
        rotation_series.require_part_of_interrupted_rotation(begun, names)
    with open_all_sites(options) as sites, ExitStack() as stack:
        _require_sites_for_rotation(sites, {*begun, *names})
        sessions = []
        for target in sites.available():
            opening = open_session_with_spinner(
                target.options,
                sites.console,
                "credentials rotate",
                RESUME_ROTATION_NEEDS if resume else ROTATE_NEEDS,
                preparation=ExplainUnreachable(ROTATION_NEEDS_ALL_HOSTS),
            )
            sessions.append(stack.enter_context(opening))
        series = _create_series(sites, sessions)
        lost_hosts = sorted(name for each in sessions for name in each.context.scope.lost)
        return _rotate_and_report(sites, series, names, lost_hosts)


def _require_sites_for_rotation(sites: AllSites, names: Collection[str]) -> None:
    """Only an application's password can wait for a site that is down or fenced: it needs the others to rejoin."""
    sites.require_source()
    if not (standby := sites.standby):
        return
    if password_rotation.application_password_keys(names) != set(names):
        sites.require(
            standby, "without it, only app and role NAME can be rotated; if it is lost, remove `site:`"
        )
    if standby.role is not SiteRole.FENCED and standby.connection and standby.connection.hosts:
        sites.require(standby, ROTATION_NEEDS_ALL_HOSTS)


def _parse_password_names(context: Context, words: Sequence[str], *, resume: bool) -> tuple[str, ...]:
    """Return the credentials file's keys for the passwords that `words` name. Raises `UsageError`."""
    names = rotation.variables_for_arguments(words, context.inventory.login_roles)
    if not names and not resume:
        raise UsageError(
            "specify which passwords to rotate",
            hint=f"one or more of {', '.join(ROTATABLE_PASSWORDS)}, role NAME, all",
        )
    return names


def _report_nothing_to_resume(options: Options) -> int:
    with Console.from_options(options) as console:
        document = _rotation_result_to_json((), resumed=False, verified=())
        console.report(document, [Line("there is no interrupted rotation: nothing to do", Style.GOOD)])
    return int(Exit.OK)


def _create_series(sites: AllSites, sessions: Sequence[Session]) -> RotationSeries:
    console = sites.console
    own = sites.own

    def confirm_warning(warning: str) -> None:
        console.log_line(warning, Style.WARNING)
        require_confirmation(own.options, console, "continue?")

    found = sessions[0].found
    assert found is not None  # noqa: S101 (a rotation is refused without the file)
    repair_hint = f"{own.command('diagnose')}, then {whole_system_command(own.inventory, 'apply-all')}"
    operator = Operator(StepPrinter(console), console.show_spinner, confirm_warning, repair_hint)
    locked = [
        SiteSession(each.context, each.hosts, each.controller, each.records, each.learn) for each in sessions
    ]
    return RotationSeries(found, locked, operator)


def _rotate_and_report(
    sites: AllSites, series: RotationSeries, names: Sequence[str], lost_hosts: Sequence[str]
) -> int:
    console = sites.console
    try:
        series.run(names)
    except KbpgError as error:
        console.stop_spinner()
        if series.verified:  # earlier rotations of the series are complete
            console.log(_format_rotation_result(sites.own, series, lost_hosts))
        if not isinstance(error, password_rotation.RotationStepFailed):
            raise
        console.log(output.format_failure_report(error.report))
        console.log_line(f"{error.message}; {BOTH_FILES_KEPT}", Style.BAD)
        return int(Exit.FAILED)
    words = rotation.arguments_for_variables(series.rotated)
    change = SharedChange(f"the new password of {', '.join(words)}")
    document = _rotation_result_to_json(words, resumed=series.resumed, verified=series.verified)
    console.report(
        document | sites.pending_to_json(change), _format_rotation_result(sites.own, series, lost_hosts)
    )
    sites.conclude(change)
    return int(Exit.OK)


def _format_rotation_result(own: Target, series: RotationSeries, lost_hosts: Sequence[str]) -> list[Line]:
    lines = [Line(text, Style.GOOD) for text in series.verified]
    if series.resumed and ROTATED_SEPARATELY not in series.rotated:
        again = own.command("credentials", "rotate", "raft")
        lines.append(Line(f"the Raft password is unchanged; to rotate it too: {again}"))
    advice = "commit and push it" if series.current_file.is_encrypted else "keep a copy of it"
    lines.append(Line(f"{series.current_file.path} has the new passwords; {advice}"))
    users = {APP_PASSWORD: ("applications", list[str]())}
    for role in own.inventory.login_roles:
        database = database_of_role(own.inventory, role)
        users[role_password_name(role)] = (f"role {role}", ["--role", role, "--database", database])
    for who, option in (user for name, user in users.items() if name in series.rotated):
        lines.append(Line(f"{who} must use the new password from now on; to print it:", Style.WARNING))
        lines.append(Line(f"  {own.command('uri', *option, '--show-password')}"))
    if lost_hosts:
        command = whole_system_command(own.inventory, "apply-all")
        lines.append(Line(f"next: install {', '.join(lost_hosts)} with {command}", Style.HINT))
    return lines


def _rotation_result_to_json(
    words: Sequence[str], *, resumed: bool, verified: Sequence[str]
) -> dict[str, Any]:
    return {"rotated": list(words), "resumed": resumed, "proven": list(verified)}
