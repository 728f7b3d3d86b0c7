"""Writing, removing or renaming a file syncs what has changed, and nothing else."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from kbpg.drills.lab.images import ensure_base_images
from kbpg.drills.lab.profiles import TESTING, ensure_host_image
from kbpg.engine.transport.durability import with_directory_sync
from kbpg.engine.transport.host import atomic_write_command


@pytest.mark.external
@pytest.mark.parametrize(
    ("command", "synced", "status"),
    [
        ("rm -f /a b/file /a b/other", ["a b"], 0),
        ("rm -rf -- /a b /missing/file", [""], 0),
        ("mv -T /a b/file /c/file", ["a b", "c"], 0),
        ("mv -t /c /a b/file", ["", "a b", "c"], 0),
        ("mv -T /missing /c/file", [], 1),
        ("cat /a b/file", [], 0),
    ],
)
def test_synced_directories(tmp_path, command, synced, status):
    for name in ("a b", "c", "bin"):
        (tmp_path / name).mkdir()
    (tmp_path / "a b/file").touch()
    (tmp_path / "bin/sync").write_text('#!/bin/sh\n[ "$1" = -d ] && echo "$2"\n')
    (tmp_path / "bin/sync").chmod(0o755)
    start, *paths = command.split(" /")
    argv = with_directory_sync([*start.split(), *(str(tmp_path / each) for each in paths)])
    environment = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    done = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)
    assert (done.stdout.splitlines(), done.returncode) == ([str(tmp_path / each) for each in synced], status)


def test_no_host_script_runs_sync_without_an_option():
    """The exceptions run in kbpg's containers, which have GNU coreutils."""
    root = Path(__file__).parents[3]
    files = [*root.glob("src/**/*.py"), *root.glob("templates/**/*.sh"), *root.glob("templates/**/*.j2")]
    plain_sync = re.compile(r"""(?<![\w.-])sync +["'$/{]|^ *sync *$|\[["']sync["'],""", re.MULTILINE)
    found = {file.name for file in files if plain_sync.search(file.read_text())}
    assert found <= {"archive.sh", "new-timeline.sh", "repository_repair.py"}


@pytest.fixture(scope="module")
def testing_image():
    ensure_base_images(print)
    ensure_host_image(TESTING, print)
    return TESTING.image


@pytest.mark.docker
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("coreutils", ["GNU coreutils", "uutils coreutils"])
@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (
            atomic_write_command("/srv/file", size=0, owner="999:999", mode=0o400),
            ["fsync /srv/file", "fdatasync /srv"],
        ),
        (
            with_directory_sync(["mv", "/etc/issue", "/etc/apt/issue"]),
            ["fdatasync /etc", "fdatasync /etc/apt"],
        ),
    ],
    ids=["write", "rename"],
)
def test_only_the_changed_paths_are_synced_and_errors_are_reported(testing_image, coreutils, argv, expected):
    use_gnu = "for name in dd sync; do ln -s /usr/bin/$name.original /usr/local/bin/$name; done"
    setup = f"{use_gnu if 'GNU' in coreutils else ':'}; sync --version"

    def trace(*options):
        container = ["docker", "run", "--rm", "--network=none", "--cap-add=SYS_PTRACE", "--entrypoint=sh"]
        strace = ["strace", "-fy", "--trace=sync,syncfs,fsync,fdatasync", *options]
        command = [*container, testing_image, "-c", f'{setup}; exec "$@"', "sh", *strace, *argv]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    done = trace()
    assert (done.returncode, coreutils in done.stdout) == (0, True), done.stderr
    calls = re.findall(r"(\w*sync\w*)\((?:\d+<([a-z/]+))?", done.stderr)
    assert [" ".join(call) for call in calls] == expected
    for call in {name for name, _ in calls}:
        assert trace(f"--inject={call}:error=EIO").returncode == 1
