"""Secrets are removed from an inventory in any YAML style, and can be put back."""

import hashlib

import yaml
from hypothesis import given
from hypothesis import strategies as st

from kbpg.cluster.records.snapshot import take_snapshot
from kbpg.inventory.document import parse_yaml
from kbpg.inventory.template import template_path


def fingerprint(value):
    return hashlib.sha256(value.encode()).hexdigest()


def test_shipped_inventory_is_recorded_as_it_is():
    text = template_path().read_text()
    assert take_snapshot(text, fingerprint).text == text


@given(st.text("ab #:,{}[]'\"\\\né"), st.sampled_from([None, True, False]), st.sampled_from([None, '"', "|"]))
def test_secrets_are_removed_and_restored(more, flow, style):
    secret = f"{more}hunter{more}"
    document = {
        "build": {"args": {"TOKEN": secret, "other": f"x # token: {more}"}},
        "drills": {"power_off": ["off", secret]},
        "roles": [{"settings": {"app.secret": secret}, "name": "a"}],
    }
    text = yaml.safe_dump(document, default_flow_style=flow, default_style=style, sort_keys=False)
    snapshot = take_snapshot(text, fingerprint)
    assert "hunter" not in repr(snapshot)
    assert parse_yaml(snapshot.reveal_in(snapshot.text))[0].value == document
