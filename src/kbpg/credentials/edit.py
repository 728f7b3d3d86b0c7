"""Change one variable in the credentials file, without an editor, which would need an unencrypted copy."""

import re
from contextlib import suppress
from pathlib import Path

from kbpg.common.errors import CredentialsError, describe_os_error
from kbpg.common.local import EncodingError, decode_text
from kbpg.common.secret import Secret
from kbpg.credentials import file, rotation, storage


def _read_lines(path: Path) -> list[str]:
    """The file is not validated: the change may be what makes it valid."""
    try:
        return re.findall(r".*\n|.+", decode_text(storage.read(path)))
    except OSError as error:
        if isinstance(error, FileNotFoundError) and file.load(path) is None:  # it rejects a dangling link
            return []
        raise CredentialsError(f"{path}: cannot be read: {describe_os_error(error)}") from error
    except EncodingError as error:
        raise CredentialsError(f"{path}:{error.line}: {error}") from None


def _assigns(line: str, name: str) -> bool:
    return re.match(rf"[ \t]*(export[ \t]+)?{re.escape(name)}=", line) is not None


def has_variable(path: Path, name: str) -> bool:
    return any(_assigns(line, name) for line in _read_lines(path))


def set_variable(path: Path, name: str, value: Secret | None) -> bool:
    """Set a variable, or remove it if `value` is None. Return whether the file changed. Raises `CredentialsError`."""
    if (pending := rotation.pending_file_path(path)).exists():
        raise CredentialsError(f"{pending}: a password rotation is unfinished", hint=rotation.RESUME_COMMAND)
    before = [line.removesuffix("\n") for line in _read_lines(path)]
    lines = [line for line in before if not _assigns(line, name)]
    if value is not None:
        if problems := [f"{name}: {text}" for text in file.value_problems(name, value)]:
            raise CredentialsError("\n".join(problems))
        at = next((index for index, line in enumerate(before) if _assigns(line, name)), len(before))
        quoted = file.quote(value.reveal())
        lines.insert(at, f"{name}={quoted}")
        with suppress(file.ShellSyntaxError):  # keep `export` and a comment
            if at < len(before) and (old := file.parse_assignment(before[at])):
                lines[at] = before[at][: old.start] + quoted + before[at][old.end :]
    if lines != before:
        file.write(path, Secret("".join(f"{line}\n" for line in lines)))
    return lines != before
