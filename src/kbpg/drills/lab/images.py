"""The base images that a lab needs: three public images or their stand-ins."""

import json
import os
import re
import selectors
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, cast

from kbpg.drills.lab.docker import DockerError, docker, inspect
from kbpg.drills.lab.standin import (
    DEBIAN,
    build_debian_image,
    build_python_image,
    local_name,
    python_tag,
    run_command,
    stand_in_name,
)
from kbpg.drills.lab.standin_postgresql import (
    CURRENT_PGVECTOR,
    MAJORS,
    PORTABLE_PGVECTOR,
    RECIPE_LABEL,
    RECIPES,
    build_pgvector_image,
    find_recipe,
    pgvector_tag,
)
from kbpg.inventory.consensus import STORE_PROFILES
from kbpg.inventory.majors import NEW_CLUSTER_MAJOR, NEW_CLUSTER_PYTHON
from kbpg.inventory.services import Versions
from kbpg.services.docker import LABEL_STAND_IN as STAND_IN
from kbpg.services.templates import templates_directory

# --- Build settings for this machine ---


DEFAULT_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
INDEX_PROBE_CACHE = "build.json"
WHEELS = "wheels"
PROBE_PACKAGE = "pysyncobj==0.3.17"
PROBE_SECONDS = 60.0
PYTHON_VERSIONS = (NEW_CLUSTER_PYTHON, Versions().python)
"""That of a new cluster, and that of the KeyBuzz system."""
PATRONI_VERSIONS = (Versions().patroni, "3.3.11")
"""The default, and one of the previous major version."""
COLLECTED_WHEELS_FILE = "requirements.txt"
"""The file in the wheels directory that lists the collected packages."""


@dataclass(frozen=True)
class BuildSettings:
    """The part of the inventory's `build:` section that the lab sets; paths are absolute."""

    network: str = "host"
    ca_bundle: str | None = None
    args: dict[str, str] = field(default_factory=dict)
    wheels: str | None = None
    images: dict[str, str] = field(default_factory=dict)


def detect_build_settings(
    directory: Path, pgvector_image: str, report: Callable[[str], None]
) -> BuildSettings:
    """Return the settings with which this machine can build the images. `pgvector_image` is a public name.

    Whether containers can reach the package index is tested once for each Python image and cached in `directory`. If
    they cannot, wheels are collected outside Docker with the user's own pip.
    """
    bundle = configured_ca_bundle()
    args = {"PIP_CERT": str(DEFAULT_BUNDLE)} if bundle else {}
    wheels = directory / WHEELS
    if not _is_package_index_reachable(directory / INDEX_PROBE_CACHE, local_name(PYTHON), bundle):
        collect_wheels(wheels, report)
    bases = {"debian": DEBIAN, "python": PYTHON, "pgvector": pgvector_image}
    return BuildSettings(
        ca_bundle=str(bundle) if bundle else None,
        args=args,
        wheels=str(wheels.resolve()) if wheels.is_dir() else None,
        images={key: stand_in_name(tag) for key, tag in bases.items() if local_name(tag) != tag},
    )


def configured_ca_bundle() -> Path | None:
    """Return the CA bundle that this user's environment or pip configuration names, if any.

    If none is configured, none is needed, and builds use the bundle of the base images.
    """
    named = os.environ.get("SSL_CERT_FILE") or os.environ.get("PIP_CERT") or _pip_setting("global.cert")
    return Path(named) if named and Path(named).is_file() else None


def _pip_setting(name: str) -> str:
    asked = subprocess.run(
        [sys.executable, "-m", "pip", "config", "get", name],
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    return asked.stdout.strip() if asked.returncode == 0 else ""


def _is_package_index_reachable(decision: Path, base: str, bundle: Path | None) -> bool:
    image = inspect("image", base)[0]["Id"]
    if decision.exists():
        known = json.loads(decision.read_text())
        if known.get("image") == image:
            return bool(known["index"])
    reached = _try_pip_download(base, bundle)
    decision.write_text(json.dumps({"image": image, "index": reached}) + "\n")
    return reached


def _try_pip_download(base: str, bundle: Path | None) -> bool:
    options = ["--rm", "--network", "host"]
    if bundle:
        options += ["--volume", f"{bundle.resolve()}:/ca-bundle.crt:ro", "--env", "PIP_CERT=/ca-bundle.crt"]
    command = ("pip", "download", "--quiet", "--no-deps", "--dest", "/tmp", PROBE_PACKAGE)  # noqa: S108 - in a container
    try:
        docker("run", *options, base, *command, timeout=PROBE_SECONDS)
    except DockerError:
        return False
    return True


def patroni_image_requirements(python: str) -> list[list[str]]:
    """Return the pinned packages of the Patroni image with any consensus store, in groups that pip takes at once."""
    text = (templates_directory() / "patroni" / "Dockerfile.j2").read_text(encoding="utf-8")
    pinned = re.findall(r"\b[A-Za-z][A-Za-z0-9_-]*==[0-9][0-9.]*", text)
    clients = {package for store in STORE_PROFILES.values() for package in store.client_packages}
    patroni = [[f"patroni=={version}"] for version in PATRONI_VERSIONS]
    pyyaml = f"PyYAML=={Versions(python=python).pyyaml}"
    return [*patroni, [*pinned, pyyaml, *sorted(clients)]]


def collect_wheels(directory: Path, report: Callable[[str], None]) -> None:
    """Put wheels of all requirements for each image's Python in `directory`, unless they already exist."""
    groups = [
        ["--python-version", python, *group]
        for python in PYTHON_VERSIONS
        for group in patroni_image_requirements(python)
    ]
    text = "".join(f"{each}\n" for group in groups for each in group)
    there = directory / COLLECTED_WHEELS_FILE
    if there.is_file() and there.read_text() == text:
        return
    report("collecting wheels locally, because Docker builds cannot reach the package index")
    fresh = directory.with_name(f".{directory.name}")
    shutil.rmtree(fresh, ignore_errors=True)
    pip = [sys.executable, "-m", "pip", "--quiet"]
    # All dependencies are listed, so none is resolved
    download = [*pip, "download", "--no-deps", "--dest", str(fresh)]
    for group in groups:
        run_command([*download, *group], timeout=600)
    # The packages without a wheel are pure Python, so any interpreter can build them
    for source in list(fresh.glob("*.tar.gz")):
        run_command([*pip, "wheel", "--no-deps", "--wheel-dir", str(fresh), str(source)])
    (fresh / COLLECTED_WHEELS_FILE).write_text(text)
    shutil.rmtree(directory, ignore_errors=True)
    fresh.rename(directory)


# --- Base images ---


Report = Callable[[str], None]

PYTHON = python_tag(NEW_CLUSTER_PYTHON)
PUBLIC_REPOSITORIES = ("debian:", "python:", "pgvector/pgvector:")
# In dependency order: each stand-in needs the ones before it.
STAND_IN_BUILDERS: dict[str, Callable[[str], None]] = {
    DEBIAN: build_debian_image,
    **{python_tag(version): partial(build_python_image, version=version) for version in PYTHON_VERSIONS},
    **{recipe.tag: partial(build_pgvector_image, recipe=recipe) for recipe in RECIPES},
}
KNOWN_TAGS = tuple(
    dict.fromkeys([*STAND_IN_BUILDERS, *(pgvector_tag(major, CURRENT_PGVECTOR) for major in MAJORS)])
)
# Seconds until a pull must print its first output; after that, PULL_SECONDS applies.
REGISTRY_SECONDS = 20.0
PULL_SECONDS = 900.0


@dataclass(frozen=True)
class BaseImage:
    """A base image on this machine; `packages` maps a stand-in's packages to their versions."""

    tag: str
    present: bool
    stand_in: bool
    packages: dict[str, str]


def inspect_base_images() -> list[BaseImage]:
    """Return the base images that every lab needs, and the others that are on this machine."""
    names = (*KNOWN_TAGS, *map(stand_in_name, KNOWN_TAGS))
    found = {tag: image for image in inspect("image", *names) for tag in image["RepoTags"] or []}
    described = []
    for public in KNOWN_TAGS:
        tags = [tag for tag in (public, stand_in_name(public)) if tag in found]
        described += [_describe_base_image(tag, found[tag]["Config"].get("Labels") or {}) for tag in tags]
        if not tags and public in (DEBIAN, PYTHON):
            described.append(BaseImage(public, present=False, stand_in=False, packages={}))
    return described


def _describe_base_image(tag: str, labels: dict[str, str]) -> BaseImage:
    packages = {k.removeprefix(f"{STAND_IN}."): v for k, v in labels.items() if k.startswith(f"{STAND_IN}.")}
    return BaseImage(tag, present=True, stand_in=STAND_IN in labels, packages=packages)


def choose_pgvector(report: Report, major: int = NEW_CLUSTER_MAJOR) -> str:
    """Return the default version, or an older one if this machine cannot get or run its image."""
    tag = pgvector_tag(major, CURRENT_PGVECTOR)
    if find_recipe(tag) or _has_public_image(tag) or _try_pull_image(tag, report):
        return CURRENT_PGVECTOR
    report(f"using pgvector {PORTABLE_PGVECTOR}: {tag} has no stand-in for this machine")
    return PORTABLE_PGVECTOR


def _has_public_image(tag: str) -> bool:
    return any(base.tag == tag and not base.stand_in for base in inspect_base_images() if base.present)


def ensure_base_images(
    report: Report,
    major: int = NEW_CLUSTER_MAJOR,
    pgvector: str | None = None,
    python: str = NEW_CLUSTER_PYTHON,
) -> str:
    """Pull each missing base image, or build a stand-in for it if a pull fails. Rebuild an outdated stand-in.

    Returns the version of pgvector, which defaults to that of `choose_pgvector`.
    """
    pgvector = pgvector or choose_pgvector(report, major)
    tag = pgvector_tag(major, pgvector)
    can_pull = True
    for public in (DEBIAN, python_tag(python), tag):
        if inspect("image", public, stand_in_name(public)):
            continue
        can_pull = can_pull and _try_pull_image(public, report)
        if not can_pull:
            if public not in STAND_IN_BUILDERS:
                raise DockerError(
                    f"could not pull {public}, and there is no stand-in for it",
                    hint="load it from a machine that can reach a registry, or choose another version of PostgreSQL",
                )
            report(f"building a stand-in for {public} from packages")
            STAND_IN_BUILDERS[public](stand_in_name(public))
    _rebuild_outdated_stand_in(report, tag)
    return pgvector


def _rebuild_outdated_stand_in(report: Report, public: str) -> None:
    recipe = find_recipe(public)
    name = local_name(public)
    if recipe is None or name == public:
        return
    labels = inspect("image", name)[0]["Config"].get("Labels") or {}
    if labels.get(RECIPE_LABEL) != recipe.digest:
        report(f"rebuilding the outdated stand-in for {public}")
        STAND_IN_BUILDERS[public](name)


def rename_old_stand_ins(report: Report) -> None:
    """Free the public names, which earlier releases gave to stand-ins. A lab of such a release still needs them."""
    tags = docker("images", "--filter", f"label={STAND_IN}", "--format", "{{.Repository}}:{{.Tag}}").split()
    for tag in tags:
        if tag.startswith(PUBLIC_REPOSITORIES) and not tag.endswith(":<none>"):
            report(f"renaming the stand-in {tag} to {stand_in_name(tag)}")
            docker("tag", tag, stand_in_name(tag))
            docker("rmi", tag)


def _try_pull_image(tag: str, report: Report) -> bool:
    report(f"pulling {tag}")
    error = _pull_image(tag)
    if error:
        report(f"could not pull {tag}: {error}")
    return error is None


def _pull_image(tag: str) -> str | None:
    """Return why the pull has failed, if it has."""
    with subprocess.Popen(
        ["docker", "pull", tag], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as pull:
        try:
            with selectors.DefaultSelector() as selector:
                selector.register(cast("IO[bytes]", pull.stdout), selectors.EVENT_READ)
                if not selector.select(REGISTRY_SECONDS):
                    return f"the registry did not respond within {REGISTRY_SECONDS:g} s"
            _, error = pull.communicate(timeout=PULL_SECONDS)
        except subprocess.TimeoutExpired:
            return f"timed out after {PULL_SECONDS:g} s"
        finally:
            pull.kill()
    if pull.returncode == 0:
        return None
    return error.decode(errors="replace").strip() or f"exit code {pull.returncode}"
