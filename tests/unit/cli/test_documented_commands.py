"""Every `kbpg …` command in the manual, and in a hint, remedy, alert or help text, exists as the help shows it.

Commands are checked word by word against the real command tree, because most have placeholders for their values.
"""

import ast
import re
import signal
from pathlib import Path

import pytest
from tests.fakes.command_line import root_command

from kbpg.common.errors import Exit

ROOT = Path(__file__).parents[3]
PAGES = sorted({*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")} - {ROOT / "docs/findings.md"})
"""The list of findings is generated from remedies, which are checked in the source."""

ANYTHING = "…"
"""Stands for omitted words, and for an expression in an f-string."""
CODE_BLOCK = re.compile(r"^ *```.*?\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
WORD = r"""(?![#>|&<(]|2>)(?:'[^'\n]*'|"[^"\n]*"|[^\s'"`;,.:)]|[,.:](?=[^\s`]))+"""
COMMAND = re.compile(rf"(?:(?<![\w./=-])|(?<=bin/))kbpg((?: {WORD})+)")
INTRODUCES_COMMAND = re.compile(r"(\b([Rr]un|use|with) |hint: |(?<!\S)`)$")
"""Elsewhere in a sentence, an unknown word after "kbpg" is English, as in "kbpg manages"."""
NOT_COMMANDS = re.compile(r"comes with kbpg|kbpg (again|logs in|supervisor:|import (in|into|was) )")
"""English and log prefixes that look like commands."""
COMMAND_BUILDERS = {"format_kbpg_command": 1, "command": 0, "kbpg": 0}
"""Functions that take a command's words, and the number of arguments before these."""
SOURCES_OF_EXIT_CODE_3 = {
    "capabilities/maintenance/cli_run.py": {"maintenance run"},
    "cli/applying/apply_all_sites.py": {"plan"},
    "cli/applying/plan.py": {"plan"},
    "cli/applying/records.py": {"inventory diff"},
    "cli/building/config.py": {"config show"},
    "cli/recovering/recover.py": {"recover"},
    "health/diagnose.py": {"diagnose", "diagnose repair"},
}
"""Each module that uses `Exit.DIFFERS`, and the commands that exit with its result."""


def visible_options(command):
    options = (param for param in command.params if param.param_type_name == "option" and not param.hidden)
    return {name: option for option in options for name in option.opts}


def missing_options(command, given):
    return [
        name for name, option in visible_options(command).items() if option.required and option not in given
    ]


def has_room_for_argument(command, given):
    counts = [param.nargs for param in command.params if param.param_type_name == "argument"]
    return -1 in counts or len(given) < len(counts)


def find_mistake(text, *, in_sentence):
    """Return what is wrong with the words after `kbpg`, or None. A sentence may go on after the command."""
    command = root_command()
    words = re.findall(WORD, text)
    options = set()
    arguments = []
    while words:
        word = words.pop(0)
        subcommands = getattr(command, "commands", {})
        if word in ("--", "--help") or (subcommands and word in (ANYTHING, "COMMAND")):
            return None
        if word.startswith("-"):
            name, equals, _ = word.rstrip(ANYTHING).partition("=")
            option = visible_options(command).get(name)
            if option is None:
                return f"no option {name}"
            options.add(option)
            takes_value = not (option.is_flag or option.count or equals)
            if takes_value and words and not words[0].startswith("-"):
                words.pop(0)
        elif word.rstrip(ANYTHING) in subcommands:
            if any(option.expose_value for option in options):
                return f"an option precedes {word}"
            command = subcommands[word.rstrip(ANYTHING)]
        elif has_room_for_argument(command, arguments):
            arguments.append(word)
        elif word == ANYTHING and not arguments and not missing_options(command, options):
            continue
        elif in_sentence and re.fullmatch(f"[a-z]+{ANYTHING}?", word):
            if command.callback is None or command is root_command():
                return f"no subcommand {word}"
            break
        else:
            return f"unexpected {word}"
    missing = missing_options(command, options)
    return f"missing {missing[0]}" if missing and arguments else None


def mistakes_in_code(code):
    for match in COMMAND.finditer(NOT_COMMANDS.sub("", code)):
        if mistake := find_mistake(match[1], in_sentence=False):
            yield f"{match[0]}: {mistake}"


def mistakes_in_message(message):
    message = NOT_COMMANDS.sub("", message)
    text = re.sub(r"\{\{.*?\}\}|\{\w+\}", ANYTHING, message.replace("{kbpg}", "`kbpg"))
    for start in re.finditer("kbpg ", text):
        match = COMMAND.match(text, start.start())
        if match is None:
            continue
        first = match[1].split()[0]
        is_command = first in (*root_command().commands, "raft", "-i") or INTRODUCES_COMMAND.search(
            text[: match.start()]
        )
        if is_command and (mistake := find_mistake(match[1], in_sentence=True)):
            yield f"{match[0]}: {mistake}"


def mistakes_in_page(text):
    for block in CODE_BLOCK.findall(text):
        for line in re.sub(r" *\\\n *", " ", block).splitlines():
            is_input = re.match(r" *(\$ |(\w+=\S+ )*\S*kbpg [a-z-])", line)
            yield from mistakes_in_code(line.partition(" # ")[0]) if is_input else mistakes_in_message(line)
    for span in re.findall(r"`([^`]+)`", CODE_BLOCK.sub("", text)):
        code = " ".join(span.split())
        if code.startswith("kbpg "):
            yield from mistakes_in_code(code)
        elif " --" in code and code.split()[0] in set(root_command().commands) - {"psql"}:
            yield from mistakes_in_code(f"kbpg {code}")
        else:
            yield from mistakes_in_message(code)


def name_of(node):
    return getattr(node, "attr", getattr(node, "id", None))


def text_of(node):
    if isinstance(node, ast.JoinedStr):
        return "".join(map(text_of, node.values))
    if isinstance(node, ast.FormattedValue) and name_of(node.value) in ("kbpg", "kbpg_command"):
        return "{kbpg}"
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ANYTHING


def mistakes_in_module(source):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Constant | ast.JoinedStr) and "kbpg" in text_of(node):
            yield from mistakes_in_message(text_of(node))
        elif isinstance(node, ast.keyword) and node.arg in ("hint", "remedy"):
            yield from mistakes_in_message(f"hint: {text_of(node.value)}")
        elif isinstance(node, ast.Call):
            yield from mistakes_in_call(node)


def mistakes_in_call(call):
    name = name_of(call.func)
    if name in COMMAND_BUILDERS and not ast.unparse(call.func).endswith("app.command"):
        words = map(text_of, call.args[COMMAND_BUILDERS[name] :])
        yield from mistakes_in_code(" ".join(["kbpg", *words]))


@pytest.mark.parametrize("page", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_commands_of_a_page(page):
    assert list(mistakes_in_page(page.read_text())) == []


@pytest.mark.slow
def test_commands_in_the_source():
    found = {
        f"{path.relative_to(ROOT)}: {mistake}"
        for path in ROOT.glob("src/**/*.py")
        for mistake in mistakes_in_module(path.read_text())
    }
    assert sorted(found) == []


def test_commands_in_templates_and_scripts():
    paths = [ROOT / "inventory.yaml", *ROOT.glob("templates/**/*"), *ROOT.glob("script/*")]
    files = [path for path in paths if path.is_file() and path.suffix != ".pyc"]
    found = [
        f"{path.name}: {mistake}"
        for path in files
        for mistake in mistakes_in_message(path.read_text(errors="replace"))
    ]
    assert found == []


def table_rows(heading):
    """Return the cells of the table in a section of the command reference, without its header."""
    section = (ROOT / "docs/commands.md").read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (.+) \|$", section, re.MULTILINE)
    return [row.split(" | ") for row in rows[1:]]


def code_spans(text):
    return set(re.findall(r"`([^`]+)`", text))


def host_options(command, path=()):
    """Yield the name of each command that takes --host, and that option."""
    if option := visible_options(command).get("--host"):
        yield " ".join(path), option
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from host_options(subcommand, (*path, name))


def test_the_manual_lists_each_command_that_takes_host():
    documented = {
        name: {"list": takes.startswith("a list"), "required": default == "an error"}
        for names, takes, default in table_rows("Selecting hosts")
        for name in code_spans(names)
    }
    actual = {
        name: {"list": option.metavar == "HOST[,HOST]", "required": option.required}
        for name, option in host_options(root_command())
    }
    assert documented == actual


def test_the_manual_lists_each_exit_code():
    documented = [int(code) for code, _ in table_rows("Exit codes")]
    assert documented == [*Exit, 128 + signal.SIGINT]


def test_the_manual_lists_each_command_that_exits_with_3():
    package = ROOT / "src/kbpg"
    modules = [path for path in package.rglob("*.py") if "Exit.DIFFERS" in path.read_text()]
    assert {str(path.relative_to(package)) for path in modules} == set(SOURCES_OF_EXIT_CODE_3)
    meanings = dict(table_rows("Exit codes"))
    assert code_spans(meanings["3"]) == set().union(*SOURCES_OF_EXIT_CODE_3.values())


@pytest.mark.parametrize(
    "text",
    [
        "Use `kbpg attach`.",
        "`restore\n--undo`",
        "```\n$ kbpg -i a.yaml site \\\n  demote\n```",
        "```\nhint: kbpg plan --all\n```",
    ],
)
def test_a_mistake_in_a_page_is_found(text):
    assert list(mistakes_in_page(text))


@pytest.mark.parametrize(
    "source",
    [
        'f"create it with kbpg app add {name}"',
        '"{kbpg} reinit {host}"',
        '"{kbpg} logs --node {host} patroni"',
        '"kbpg status or kbpg site demote shows it"',
        'Refused("no", hint="kbpg attach")',
        'format_kbpg_command(path, "restore", "--undo")',
    ],
)
def test_a_mistake_in_a_message_is_found(source):
    assert list(mistakes_in_module(source))
