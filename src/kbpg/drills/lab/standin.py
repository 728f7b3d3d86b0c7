"""Build stand-ins for the three public base images from packages, on machines that cannot reach a registry.

They have their own names, which a lab's inventory sets in `build.images`, and the label `kbpg.stand-in=1`, which a
build outside a lab refuses.
"""

import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from kbpg.common.errors import KbpgError
from kbpg.common.local import bundled_file_path
from kbpg.drills.lab.docker import build_image, docker, inspect
from kbpg.services.docker import LABEL_STAND_IN

# --- Tools ---


DEBIAN = "debian:trixie-slim"


def stand_in_name(public: str) -> str:
    """The domain `invalid` is reserved, so Docker can never pull somebody else's image under this name."""
    return f"kbpg-stand-in.invalid/{public}"


def local_name(public: str) -> str:
    """Return the name of a public image, or that of its stand-in if this machine has only that."""
    stand_in = stand_in_name(public)
    return stand_in if not inspect("image", public) and inspect("image", stand_in) else public


def copy_dockerfile(dockerfile: Path, context: Path) -> Path:
    """Return a copy in `context` that starts from this machine's Debian image, which may be a stand-in."""
    text = dockerfile.read_text(encoding="utf-8")
    copy = context / "Dockerfile"
    copy.write_text(text.replace(f"FROM {DEBIAN}", f"FROM {local_name(DEBIAN)}"), encoding="utf-8")
    return copy


def stand_in_labels(packages: dict[str, str]) -> dict[str, str]:
    """Return a stand-in's image labels: the stand-in marker, and the version of each package in it."""
    return {
        LABEL_STAND_IN: "1",
        **{f"{LABEL_STAND_IN}.{name}": version for name, version in packages.items()},
    }


def run_command(command: Sequence[str], *, timeout: float = 300) -> str:
    """Run a command and return its standard output; raise KbpgError with its last output lines if it fails."""
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
    except (FileNotFoundError, subprocess.TimeoutExpired) as exc:
        raise KbpgError(f"could not run `{command[0]}`: {exc}") from exc
    if done.returncode:
        lines = [line for line in (done.stderr or done.stdout).splitlines() if line.strip()]
        raise KbpgError(
            f"`{' '.join(command[:3])}` failed with exit code {done.returncode}", detail=lines[-8:]
        )
    return done.stdout


def require_tool(name: str) -> None:
    """Check that the program is installed; as root on Debian, install it from the package of that name."""
    if not shutil.which(name) and os.geteuid() == 0 and shutil.which("apt-get"):
        run_command(["apt-get", "update", "-qq"])
        run_command(["apt-get", "install", "-y", "-qq", "--no-install-recommends", name], timeout=600)
    if not shutil.which(name):
        raise KbpgError(
            f"building stand-ins for the public base images requires {name}",
            hint="install what is missing, or pull the base images on a machine that can reach a registry",
        )


def apt_build_arguments() -> dict[str, str]:
    """If this machine's apt accepts expired package lists, as it must for a snapshot mirror, so does the build."""
    if not shutil.which("apt-config"):
        return {}
    value = run_command(["apt-config", "dump", "--format=%v", "Acquire::Check-Valid-Until"])
    return {"CHECK_VALID_UNTIL": value} if value else {}


def strip_elf_symbols(*files: Path) -> None:
    """Strip symbols from ELF files if `strip` is installed: smaller images are faster to distribute."""
    if shutil.which("strip"):
        run_command(["strip", "--strip-unneeded", *map(str, files)])


def lab_templates_directory() -> Path:
    """Return the directory that holds `inventory.yaml.j2`, `host/` and `standin/`."""
    return bundled_file_path("templates") / "lab"


# --- The stand-in for `debian:trixie-slim` ---


# The paths that the public slim image excludes; licence files are kept.
EXCLUDED_PATHS = ("doc/*", "man/*", "info/*", "locale/*", "groff/*", "lintian/*", "linda/*")


def build_debian_image(tag: str) -> None:
    """Build `tag` with mmdebstrap, from the Debian archive that this machine's tools are configured for."""
    require_tool("mmdebstrap")
    with TemporaryDirectory(prefix="kbpg-standin-") as scratch:
        root = Path(scratch) / "root.tar"
        run_command(mmdebstrap_arguments(root))
        labels = stand_in_labels({"debian": _read_debian_version(root)})
        imported = docker("import", str(root), timeout=300)
        context = Path(scratch) / "context"
        context.mkdir()
        dockerfile = lab_templates_directory() / "standin" / "debian.Dockerfile"
        build_image(context, dockerfile, tag, args={"IMPORTED": imported}, labels=labels)


def mmdebstrap_arguments(into: Path) -> list[str]:
    """Return the command that writes a minimal trixie as a tar archive."""
    options = [f"--dpkgopt=path-exclude=/usr/share/{pattern}" for pattern in EXCLUDED_PATHS]
    options.append("--dpkgopt=path-include=/usr/share/doc/*/copyright")
    return ["mmdebstrap", "--variant=minbase", *options, "trixie", str(into)]


def _read_debian_version(root: Path) -> str:
    with tarfile.open(root) as archive:
        member = archive.extractfile("./etc/debian_version")
        return member.read().decode().strip() if member else ""


# --- The stand-in for `python:3.N-slim-trixie`: a CPython of this machine, moved to /usr/local ---


PRINT_VERSION_AND_PREFIX = "import sys; print('%d.%d.%d' % sys.version_info[:3]); print(sys.base_prefix)"
# The distribution's interpreters, which share their prefix with other software.
SHARED_PREFIXES = (Path("/usr"), Path("/"))
# Modules that the public slim image also lacks, or that would need unwanted libraries.
EXCLUDED_PACKAGES = ("test", "idlelib", "tkinter", "turtledemo", "lib2to3", "ensurepip", "config-*")
EXCLUDED_MODULES = ("_tkinter*", "nis.*", "_test*", "_xxtest*", "xxlimited*", "_ctypes_test*")
# The interpreter's own library, and those of conda's build that Debian's slim images lack.
COPIED_LIBRARIES = ("libpython3*", "libedit", "libexpat", "libmpdec", "libncurses", "libtinfow")


def python_tag(version: str) -> str:
    return f"python:{version}-slim-trixie"


def build_python_image(tag: str, version: str) -> None:
    """Build `tag` from the first CPython of that version with a prefix of its own on this machine."""
    require_tool("patchelf")
    release, prefix = find_python(version)
    with TemporaryDirectory(prefix="kbpg-standin-") as scratch:
        copy_python(prefix, version, Path(scratch) / "python")
        build_image(
            Path(scratch),
            copy_dockerfile(lab_templates_directory() / "standin" / "python.Dockerfile", Path(scratch)),
            tag,
            labels=stand_in_labels({"python": release}),
            network="host",
        )


def find_python(version: str) -> tuple[str, Path]:
    """Return the release and prefix of a CPython that can be copied; raise KbpgError if there is none."""
    for interpreter in _candidate_interpreters(version):
        asked = subprocess.run(
            [interpreter, "-I", "-c", PRINT_VERSION_AND_PREFIX],
            capture_output=True,
            text=True,
            check=False,
            timeout=30,
        )
        if asked.returncode:
            continue  # a version manager's shim, without that version installed
        release, prefix = asked.stdout.splitlines()
        if release.startswith(f"{version}.") and Path(prefix) not in SHARED_PREFIXES:
            return release, Path(prefix)
    raise KbpgError(
        f"building a stand-in for the Python image requires a CPython {version} that is not the distribution's",
        hint=f"install one, for example with `pyenv install {version}` or `uv python install {version}`",
    )


def _candidate_interpreters(version: str) -> Iterator[str]:
    found = shutil.which(f"python{version}")
    if found:
        yield found
    for directory in (f".pyenv/versions/{version}*", f".local/share/uv/python/cpython-{version}*"):
        yield from map(str, sorted(Path.home().glob(f"{directory}/bin/python{version}")))
    yield sys.executable


def copy_python(prefix: Path, version: str, into: Path) -> None:
    """Copy the interpreter, standard library and pip from `prefix` to `into`, relocated to run as /usr/local."""
    python = f"python{version}"
    (into / "bin").mkdir(parents=True)
    (into / "lib").mkdir()
    library = into / "lib" / python
    shutil.copytree(
        prefix / "lib" / python, library, symlinks=True,
        ignore=shutil.ignore_patterns(*EXCLUDED_PACKAGES, *EXCLUDED_MODULES, "site-packages", "__pycache__", "*.a"),
    )  # fmt: skip
    packages = library / "site-packages"
    packages.mkdir()
    # Only pip: other packages, and especially .pth files, are specific to this machine.
    for part in (prefix / "lib" / python / "site-packages").glob("pip*"):
        shutil.copytree(part, packages / part.name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in COPIED_LIBRARIES:
        for shared in (prefix / "lib").glob(f"{name}.so*"):
            shutil.copy2(shared, into / "lib" / shared.name, follow_symlinks=False)
    shutil.copy2((prefix / "bin" / python).resolve(), into / "bin" / python)
    for name in ("python3", "python"):
        (into / "bin" / name).symlink_to(python)
    for name in ("pip", "pip3", f"pip{version}"):
        _write_pip_launcher(into / "bin" / name, python)
    _strip_and_relocate_python(into, prefix, python)


def _write_pip_launcher(script: Path, python: str) -> None:
    script.write_text(
        f"#!/usr/local/bin/{python}\nimport sys\nfrom pip._internal.cli.main import main\nsys.exit(main())\n"
    )
    script.chmod(0o755)


def _strip_and_relocate_python(root: Path, prefix: Path, python: str) -> None:
    interpreter = root / "bin" / python
    shared = [file for file in (root / "lib").glob(f"lib{python}.so.*") if not file.is_symlink()]
    strip_elf_symbols(interpreter, *shared, *(root / "lib" / python / "lib-dynload").glob("*.so"))
    # After strip, which corrupts files that patchelf has changed.
    run_command(["patchelf", "--set-rpath", "$ORIGIN/../lib", str(interpreter)])
    for settings in (root / "lib" / python).glob("_sysconfigdata*.py"):
        settings.write_text(settings.read_text().replace(str(prefix), "/usr/local"))
