"""The container images: their build inputs, and the digest that identifies each."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import astuple, replace
from functools import partial
from pathlib import Path

from kbpg.common.errors import CredentialsError
from kbpg.common.local import EncodingError
from kbpg.credentials.apt_keys import read_apt_key
from kbpg.credentials.certificate_store import normalize_pem
from kbpg.engine.context import Context
from kbpg.inventory.build_args import secret_args
from kbpg.inventory.extensions import extension_packages
from kbpg.inventory.model import Inventory
from kbpg.inventory.patches import needed_patches
from kbpg.services.layout import patroni_image_name
from kbpg.services.node_package import NODE_ZIP, node_zip
from kbpg.services.pgbackrest_version import VersionChoice
from kbpg.services.templates import render, templates_directory
from kbpg.steps.hooks import InstallHooks
from kbpg.steps.resources.image_build import ImageSpec

HAPROXY_IMAGE = "kbpg-haproxy:latest"
PGBOUNCER_IMAGE = "kbpg-pgbouncer:latest"
KEEPALIVED_IMAGE = "kbpg-keepalived:latest"
ETCD_IMAGE = "kbpg-etcd:latest"
EXPORTERS_IMAGE = "kbpg-exporters:latest"
LOG_SHIPPER_IMAGE = "kbpg-log-shipper:latest"
PROMETHEUS_IMAGE = "kbpg-prometheus:latest"


def patroni_image(context: Context) -> ImageSpec:
    inventory = context.inventory
    name = patroni_image_name(inventory.versions.postgresql)
    spec = _image_spec(context, name, "patroni/Dockerfile.j2")
    return replace(spec, pgbackrest=pgbackrest_choice(context)) if inventory.backup else spec


def patroni_image_hosts(context: Context) -> list[str]:
    """Return the db hosts, and then the repository host, whose pgBackRest runs from the same image."""
    names = list(context.db_names)
    repository_host = context.inventory.repository_host
    if repository_host and repository_host.name not in names:
        names.append(repository_host.name)
    return names


def checked_patroni_image(context: Context) -> ImageSpec:
    """Return the same with a check of its packages, for the first step that needs the image."""
    inventory = context.inventory
    spec = patroni_image(context)
    if not (inventory.backup or inventory.build.packages or extension_packages(inventory)):
        return spec
    check = partial(_build_context_files, context, inventory, "patroni/check-packages.Dockerfile.j2")
    return replace(spec, package_check=check)


def pgbackrest_choice(context: Context) -> VersionChoice:
    """Return the versions of pgBackRest that Patroni's image may have in a cluster that runs none yet."""
    inventory = context.inventory
    name = patroni_image_name(inventory.versions.postgresql)
    revision = context.image_updates.get(name, inventory.build.revision)
    return VersionChoice(inventory.pgbackrest_pin, name, revision)


def proxy_images(context: Context) -> tuple[ImageSpec, ...]:
    """Return the HAProxy and PgBouncer images. They share a layer, so they are built and transferred together."""
    return haproxy_image(context), pgbouncer_image(context)


def haproxy_image(context: Context) -> ImageSpec:
    return _image_spec(context, HAPROXY_IMAGE, "haproxy/Dockerfile.j2")


def pgbouncer_image(context: Context) -> ImageSpec:
    return _image_spec(context, PGBOUNCER_IMAGE, "pgbouncer/Dockerfile.j2")


def keepalived_image(context: Context) -> ImageSpec:
    """Return the image with keepalived, which adds one layer to that of the proxies."""
    return _image_spec(context, KEEPALIVED_IMAGE, "keepalived/Dockerfile.j2")


def etcd_image(context: Context) -> ImageSpec:
    return _image_spec(context, ETCD_IMAGE, "etcd/Dockerfile.j2")


def exporters_image(context: Context) -> ImageSpec:
    return _image_spec(context, EXPORTERS_IMAGE, "monitoring/exporters.Dockerfile.j2")


def prometheus_image(context: Context) -> ImageSpec:
    """Return the image with Prometheus, Alertmanager and their configuration checkers."""
    return _image_spec(context, PROMETHEUS_IMAGE, "monitoring/server.Dockerfile.j2")


def log_shipper_image(context: Context) -> ImageSpec:
    return _image_spec(context, LOG_SHIPPER_IMAGE, "log_shipping/Dockerfile.j2")


def with_build_revision(inventory: Inventory, revision: str) -> Inventory:
    build = inventory.build.model_copy(update={"revision": revision})
    return inventory.model_copy(update={"build": build})


def _image_spec(context: Context, name: str, template: str) -> ImageSpec:
    inventory = context.inventory
    if name in context.image_updates:
        inventory = with_build_revision(inventory, context.image_updates[name])
    return ImageSpec(
        name,
        image_inputs_digest(inventory, template),
        partial(_build_context_files, context, inventory, template),
        _docker_build_options(inventory),
        secret_args(inventory.build.args),
        bases=astuple(inventory.images),
        allows_stand_ins=inventory.is_lab,
    )


def patch_files(inventory: Inventory) -> Mapping[str, bytes]:
    """Return the patches to Patroni by their path in the build context."""
    paths = (f"patches/{name}" for name in sorted(needed_patches(inventory)))
    return {path: (templates_directory() / "patroni" / path).read_bytes() for path in paths}


def _patches_used_by(inventory: Inventory, dockerfile: str) -> Mapping[str, bytes]:
    return patch_files(inventory) if "COPY patches/" in dockerfile else {}


def _apt_keys_used_by(inventory: Inventory, dockerfile: str) -> Mapping[str, bytes]:
    sources = inventory.build.apt_sources if "COPY apt-keys/" in dockerfile else ()
    return {f"apt-keys/kbpg-{source.name}.gpg": read_apt_key(inventory, source) for source in sources}


def image_inputs_digest(inventory: Inventory, template: str) -> str:
    """Return the digest that identifies an image by its contents, wherever it was built.

    A builder's CA bundle, wheelhouse and network do not affect the installed software, so two builders agree on the
    digest (docs/adr/0002-image-identity.md). It includes `build.revision`, so changing that forces a rebuild.
    """
    build = inventory.build
    neutral = build.model_copy(update={"ca_bundle": None, "wheels": None, "args": {}})
    text = render(template, inventory=inventory.model_copy(update={"build": neutral}))
    # Exclude comments and patch descriptions: rewording them must not restart a cluster
    code = [line for line in text.splitlines() if not line.startswith("#")]
    # Exclude the image that only downloads PgBouncer: a new PostgreSQL or pgvector must not replace the proxies
    code = [line for line in code if not line.endswith(" AS download")]
    diffs = [patch.decode().partition("\n--- ")[2] for patch in _patches_used_by(inventory, text).values()]
    keys = [key.hex() for key in _apt_keys_used_by(inventory, text).values()]
    return hashlib.sha256(json.dumps([template, code, diffs, dict(build.args), *keys]).encode()).hexdigest()


def _build_context_files(context: Context, inventory: Inventory, template: str) -> Mapping[str, bytes]:
    """Return the build context: the Dockerfile, what it copies, the builder's CA bundle and its wheelhouse."""
    dockerfile = render(template, inventory=inventory)
    files = {"Dockerfile": dockerfile.encode(), **_patches_used_by(inventory, dockerfile)}
    files |= _apt_keys_used_by(inventory, dockerfile)
    # The following files only check and choose, so they are neither in the image nor in its digest
    if f"COPY {NODE_ZIP}" in dockerfile:
        files[NODE_ZIP] = node_zip()
    for script in ("check-packages.sh", "choose-pgbackrest.sh"):
        if script in dockerfile:
            files[script] = (templates_directory() / "patroni" / script).read_bytes()
    if "COPY self-test/" in dockerfile:
        for hooks in context.capabilities.hooks(InstallHooks):
            files |= {f"self-test/{path}": content for path, content in hooks.self_test_files().items()}
    if inventory.ca_bundle_path:
        files["ca-bundle.crt"] = read_build_ca_bundle(inventory.ca_bundle_path)
    if inventory.wheels_path and "COPY wheels/" in dockerfile:
        files |= {f"wheels/{w.name}": w.read_bytes() for w in sorted(inventory.wheels_path.glob("*.whl"))}
    return files


def read_build_ca_bundle(path: Path) -> bytes:
    """Return the CA certificates that builds trust, as PEM in UTF-8. Raises `CredentialsError`."""
    try:
        text = normalize_pem(path.read_bytes(), ".crt")
    except (OSError, EncodingError) as error:
        reason = (error.strerror or str(error)).lower() if isinstance(error, OSError) else str(error)
        raise CredentialsError(
            f"{path}: {reason}", hint="correct build.ca_bundle in the inventory"
        ) from error
    if "-----BEGIN" not in text:
        raise CredentialsError(
            f"{path}: no PEM certificate found", hint="correct build.ca_bundle in the inventory"
        )
    return text.encode("utf-8", "surrogateescape")


def _docker_build_options(inventory: Inventory) -> tuple[str, ...]:
    build = inventory.build
    network = ("--network", build.network) if build.network else ()
    secret = secret_args(build.args)
    values = (name if name in secret else f"{name}={value}" for name, value in sorted(build.args.items()))
    arguments = [word for value in values for word in ("--build-arg", value)]
    return (*network, *arguments)
