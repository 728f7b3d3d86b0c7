"""Docker on a fake host: the options of `docker run` become the output of `docker inspect`.

It has its own command line parser, so that tests check that kbpg recognizes the containers that it starts.
"""

import hashlib
import itertools
import json
import re
import shlex
from collections.abc import Callable, Sequence
from typing import Any

from tests.fakes.fake_host import Answer, FakeDirectory, FakeHost, UnsupportedByFake

from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.capabilities.backup.services.pgbackrest import CONFIG_FILE, SecretsFact
from kbpg.engine.transport.host import Output
from kbpg.services.docker import ContainersFact, ImagesFact
from kbpg.services.files import SECRET_DIGEST_KEY, FileFact
from kbpg.services.machine import HardwareFact, SystemFact
from kbpg.steps.resources.connection_budget import DirectClientsFact
from kbpg.steps.resources.container import MemoryCgroupFact
from kbpg.steps.resources.files import DirectoryFact
from kbpg.steps.resources.userlist import Userlist, UserlistFact

REPEATED = ("label", "security-opt", "log-opt", "tmpfs", "volume", "ulimit", "cap-drop", "cap-add")
STARTED = itertools.count()
"""Gives every container a unique ID."""
FLAGS = ("detach", "rm", "interactive", "privileged", "read-only")


def docker(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    """Do what `docker VERB …` does, for the verbs that kbpg uses."""
    verbs: dict[str, Callable[[FakeHost, Sequence[str]], Output]] = {
        "run": _run,
        "stop": lambda h, a: _to(h, a[-1], "exited"),
        "start": lambda h, a: _to(h, a[-1], "running"),
        "restart": lambda h, a: _to(h, a[-1], "running"),
        "unpause": lambda h, a: _to(h, a[-1], "running"),
        "rm": _rm,
        "update": _update,
        "stats": lambda h, a: Output(0, "24.6MiB / 1GiB\n"),
        "logs": lambda h, a: Output(0, "one line\n", "FATAL:  another\n"),
        "version": lambda h, a: Output(0, "20.10"),
    }
    if argv[0] not in verbs:
        raise UnsupportedByFake(f"docker {shlex.join(argv)}")
    return verbs[argv[0]](host, argv[1:])


def shell(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    """Emulate kbpg's scripts that remove a container, and read or save its log."""
    _, _, script, *words = argv
    if script == "docker-logs":
        return docker(host, ["logs", *words], stdin)
    if script == "kbpg-take-away":
        host.containers.pop(words[0], None)
    elif script != "kbpg-pack-logs":
        raise UnsupportedByFake(f"sh: {script}")
    return Output(0, "")


def _to(host: FakeHost, name: str, status: str) -> Output:
    if name not in host.containers:
        return Output(1, "", f"Error: No such container: {name}")
    host.containers[name]["State"]["Status"] = status
    return Output(0, name)


def _rm(host: FakeHost, argv: Sequence[str]) -> Output:
    *options, name = argv
    if name not in host.containers:
        return Output(1, "", f"Error: No such container: {name}")
    if host.containers[name]["State"]["Status"] == "running" and "--force" not in options:
        return Output(1, "", "You cannot remove a running container")
    del host.containers[name]
    return Output(0, name)


def _run(host: FakeHost, argv: Sequence[str]) -> Output:
    options, image, command = _options(argv)
    (name,) = options["name"]
    if name in host.containers:
        return Output(125, "", f'The container name "/{name}" is already in use')
    if image not in host.images:
        return Output(125, "", f"Unable to find image '{image}' locally")
    identifier = hashlib.sha256(f"{next(STARTED)}".encode()).hexdigest()
    tmpfs = [each.partition(":") for each in options.get("tmpfs", [])]
    labels = dict(each.split("=", 1) for each in options.get("label", []))
    memory = int(options.get("memory", ["0"])[0])
    host.containers[name] = {
        "Id": identifier,
        "Name": f"/{name}",
        "Image": image,  # a digest, which names an image as well
        "State": {"Status": "running"},
        "Config": {
            # A container has the labels of its image, too
            "Labels": {**(host.images[image]["Config"]["Labels"] or {}), **labels},
            "Cmd": command or None,
            "StopTimeout": int(options["stop-timeout"][0]) if "stop-timeout" in options else None,
            "User": options.get("user", [""])[0],
            **({"Healthcheck": _health(options)} if "health-cmd" in options else {}),
        },
        "HostConfig": {
            "RestartPolicy": {"Name": options.get("restart", ["no"])[0]},
            "NetworkMode": options.get("network", ["default"])[0],
            "Binds": options.get("volume"),
            "Tmpfs": {path: how for path, _, how in tmpfs} or None,
            "Ulimits": [_ulimit(each) for each in options.get("ulimit", [])] or None,
            "ShmSize": int(options.get("shm-size", ["67108864"])[0]),
            "Privileged": "privileged" in options,
            "Memory": memory,
            # Unless it is given, as much swap as memory (adaptContainerSettings)
            "MemorySwap": int(options.get("memory-swap", [f"{2 * memory}"])[0]),
            "ReadonlyRootfs": "read-only" in options,
            "CapDrop": options.get("cap-drop"),
            "CapAdd": options.get("cap-add"),
            "SecurityOpt": options.get("security-opt"),
            "PidsLimit": int(options["pids-limit"][0]) if "pids-limit" in options else None,
        },
    }
    return Output(0, f"{identifier}\n")


def _update(host: FakeHost, argv: Sequence[str]) -> Output:
    """Change the memory limit as UpdateContainer in container/container_unix.go does: 0 leaves it unchanged."""
    options, name, _ = _options(argv)
    now = host.containers[name]["HostConfig"]
    memory, swap = (int(options.get(key, ["0"])[0]) for key in ("memory", "memory-swap"))
    if 0 < swap < memory:
        return Output(1, "", "Minimum memoryswap limit should be larger than memory limit, see usage")
    if memory > now["MemorySwap"] and not swap:
        return Output(1, "", "Memory limit should be smaller than already set memoryswap limit")
    now.update(Memory=memory or now["Memory"], MemorySwap=swap or now["MemorySwap"])
    return Output(0, f"{name}\n")


def _health(options: dict[str, list[str]]) -> dict[str, Any]:
    def duration(name: str) -> int:
        (text,) = options[f"health-{name}"]
        return int(text.removesuffix("s")) * 1_000_000_000

    return {
        "Test": ["CMD-SHELL", *options["health-cmd"]],
        "Interval": duration("interval"),
        "Timeout": duration("timeout"),
        "StartPeriod": duration("start-period"),
        "Retries": int(options["health-retries"][0]),
    }


def _ulimit(text: str) -> dict[str, Any]:
    name, _, limits = text.partition("=")
    soft, _, hard = limits.partition(":")
    return {"Name": name, "Soft": int(soft), "Hard": int(hard or soft)}


def _options(argv: Sequence[str]) -> tuple[dict[str, list[str]], str, list[str]]:
    options: dict[str, list[str]] = {}
    words = list(argv)
    while words[0].startswith("--"):
        name, given, value = words.pop(0)[2:].partition("=")
        if name in FLAGS:
            options[name] = []
            continue
        value = value if given else words.pop(0)
        if name in options and name not in REPEATED:
            raise UnsupportedByFake(f"--{name} twice")
        options.setdefault(name, []).append(value)
    return options, words[0], words[1:]


def image(inputs: str | None, *tags: str) -> dict[str, Any]:
    """Return what `docker image inspect` shows of an image with this `kbpg.inputs` label."""
    return {
        "RepoTags": list(tags),
        "Config": {"Labels": {"kbpg.inputs": inputs} if inputs else None},
        "Architecture": "amd64",
    }


def _containers(host: FakeHost, question: ContainersFact) -> Output:
    return Output(0, json.dumps([host.containers[n] for n in question.names if n in host.containers]))


def _images(host: FakeHost, question: ImagesFact) -> Output:
    return Output(0, json.dumps([host.images[n] for n in question.names if n in host.images]))


def _file(host: FakeHost, question: FileFact) -> Output:
    found = host.files.get(question.path)
    if found is None:
        return Output(44, "")
    digest = _secret_digest(found.content)
    shown = f"{digest}  -\n" if question.secret else found.content.decode()
    return Output(0, f"{found.owner} {found.mode:o}\n{shown}")


def _backup_secrets(host: FakeHost, question: SecretsFact) -> Output:
    found = host.files.get(f"{question.base}/backup/{CONFIG_FILE}")
    return Output(0, found.content.decode()) if found else Output(44, "")


def _secret_digest(content: bytes) -> str:
    return hashlib.sha256(SECRET_DIGEST_KEY.encode() + content).hexdigest()


def listed(content: bytes) -> Userlist:
    """Return a host's listing of a userlist.txt. test_userlist.py compares it with that of the real script."""
    own, line_end, others = content.partition(b"\n")
    quoted_names = re.findall(r'^"(.*)" "[^"\n]*"$', others.decode(), re.MULTILINE)
    names = tuple(name.replace('""', '"') for name in quoted_names)
    return Userlist(_secret_digest(own + line_end), _secret_digest(others), names)


def _userlist(host: FakeHost, question: UserlistFact) -> Output:
    found = host.files.get(question.path)
    if found is None:
        return Output(44, "")
    told = listed(found.content)
    return Output(0, "\n".join((told.own, told.others, *told.names)) + "\n")


def _directory(host: FakeHost, question: DirectoryFact) -> Output:
    found = host.directories.get(question.path)
    return Output(0, f"{found.owner} {found.mode:o} directory\n") if found else Output(44, "")


SYSTEM = "id=debian\nmachine=x86_64\napt=yes\nhard=1048576\nnr_open=1048576\ncapabilities=1ffffffffff\n"
"""The system facts of a Debian server."""


ANSWERS: dict[type, Answer] = {
    ContainersFact: _containers,
    ImagesFact: _images,
    FileFact: _file,
    DirectoryFact: _directory,
    UserlistFact: _userlist,
    SecretsFact: _backup_secrets,
    BackupStateFact: lambda host, question: Output(44, ""),
    MemoryCgroupFact: lambda host, question: Output(0, "yes\n"),
    HardwareFact: lambda host, question: Output(0, f"{8 * 1024**3}\n4\n"),
    SystemFact: lambda host, question: Output(0, SYSTEM),
}
"""Responses to kbpg's queries about files, directories, containers and images, from a fake host's state."""


def with_docker(host: FakeHost, *directories: str) -> FakeHost:
    """Give a fake host Docker, the responses above, and directories."""
    host.programs["docker"] = docker
    host.programs.setdefault("sh", shell)
    host.answers |= ANSWERS | {DirectClientsFact: lambda *_: Output(0, "")}
    host.directories |= {path: FakeDirectory() for path in directories}
    return host
