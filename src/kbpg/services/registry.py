"""The container registries that base images come from."""

import re

_DOCKER_HUB = "registry-1.docker.io"
_DOCKER_HUB_NAMES = ("docker.io", "index.docker.io")
_RATE_LIMITED = re.compile(r"toomanyrequests|/v2/\S+ .*429 Too Many Requests")
"""The registry's error code, or the status that containerd reports. A package mirror's 429 has no /v2/."""


def manifest_url(image: str) -> str:
    """Return the address of an image's manifest, by Docker's rules for names."""
    name, _, digest = image.partition("@")
    registry, slash, path = name.partition("/")
    if not (slash and re.search(r"[.:]|^localhost$", registry)):
        registry = _DOCKER_HUB_NAMES[0]
        path = name
    repository, _, tag = path.partition(":")
    if registry in _DOCKER_HUB_NAMES:
        registry = _DOCKER_HUB
        repository = repository if "/" in repository else f"library/{repository}"
    return f"https://{registry}/v2/{repository}/manifests/{digest or tag or 'latest'}"


def rate_limit_hint(docker_output: str) -> str | None:
    """Return what to do if Docker reports a registry's rate limit."""
    if not _RATE_LIMITED.search(docker_output):
        return None
    return (
        "the registry's rate limit for pulls has been reached: wait, run `docker login` on the build host "
        "(on a server, as root), or name a mirror in build.images"
    )
