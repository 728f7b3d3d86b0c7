"""A rotation applies every file that its new certificates or passwords change."""

import re
from dataclasses import replace

import pytest
from tests.fakes.health_scenario import INVENTORY
from tests.fakes.steps import ALL_STEPS

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.credentials.model import ExtraSecrets, generate
from kbpg.engine.context import Context
from kbpg.inventory.load import parse
from kbpg.steps.resources.files import File
from kbpg.steps.rotation import ALL_ROTATION_STEPS, certificate_steps

FEATURES = "backup: {repositories: [{type: host}], stream_wal: true}\nmonitoring: {server: proxy-1}\n"


def files(context, steps):
    items = (item for step in steps for stage in step.stages(context) for item in stage.items)
    return {
        (item.place, item.resource.path): item.resource._content
        for item in items
        if isinstance(item.resource, File) and isinstance(item.resource._content, bytes)
    }


def changed_files(before, after):
    old = files(before, ALL_STEPS)
    return {name for name, content in files(after, ALL_STEPS).items() if content != old[name]}


@pytest.fixture(scope="module")
def context(tmp_path_factory):
    inventory = parse(
        re.sub(r"(?m)^backup:.*\n", FEATURES, INVENTORY), tmp_path_factory.mktemp("kb") / "i.yaml"
    )
    return Context(
        inventory,
        generate("kb_admin", "kb_app", ExtraSecrets.from_inventory(inventory)),
        pki=pki_for_inventory(inventory),
        capabilities=CAPABILITIES,
    )


def test_renewal_applies_every_file_with_a_certificate(context):
    new = pki_for_inventory(context.inventory)
    renewed = replace(context, pki=replace(context.pki, hosts=new.hosts, client=new.client))
    changed = changed_files(context, renewed)
    assert any("/monitoring/" in path for _, path in changed)
    assert any("/backup/" in path for _, path in changed)
    assert changed <= files(renewed, certificate_steps(context)).keys()


def test_rotation_applies_every_file_with_a_password(context):
    new = generate("kb_admin", "kb_app", ExtraSecrets.from_inventory(context.inventory))
    rotated = replace(context, credentials=replace(new, external=context.credentials.external))
    changed = changed_files(context, rotated)
    assert any("/monitoring/" in path for _, path in changed)
    assert changed <= files(rotated, ALL_ROTATION_STEPS).keys()
