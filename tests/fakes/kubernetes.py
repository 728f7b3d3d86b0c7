"""What Kubernetes would make of a Secret and the manual's Deployment."""

import base64
import re
from pathlib import Path

import yaml

_PAGE = (Path(__file__).parents[2] / "docs/applications.md").read_text()
DEPLOYMENT = yaml.safe_load(re.search(r"apiVersion: apps/v1[^`]+", _PAGE)[0])


def secret_values(manifest):
    return {key: base64.b64decode(value).decode() for key, value in yaml.safe_load(manifest)["data"].items()}


def environment_and_files(manifest):
    secrets = {yaml.safe_load(manifest)["metadata"]["name"]: secret_values(manifest)}
    pod = DEPLOYMENT["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    references = {each["name"]: each["valueFrom"]["secretKeyRef"] for each in container["env"]}
    mounts = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
    files = {
        f"{mounts[volume['name']]}/{item['path']}": secrets[volume["secret"]["secretName"]][item["key"]]
        for volume in pod["volumes"]
        for item in volume["secret"]["items"]
    }
    return {name: secrets[each["name"]][each["key"]] for name, each in references.items()}, files
