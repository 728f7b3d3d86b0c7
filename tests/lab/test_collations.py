"""An image with another C library version is rolled out only on request, and `diagnose` then asks for a REINDEX."""

import json
import shlex

import pytest
from tests.lab.conftest import DB

from kbpg.engine.options import Options
from kbpg.session import read_context
from kbpg.steps.images import patroni_image

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]

LOCALE = "en_US.UTF-8"
PATCH_LIBC = r"""
import os, re
(path,) = {line.split()[-1] for line in open("/proc/self/maps") if "/libc.so" in line}
version = os.confstr("CS_GNU_LIBC_VERSION").split()[1].encode()
content = re.sub(rb"(?<=[\0 ])" + re.escape(version) + rb"\0", b"2.99\0", open(path, "rb").read())
open(path + ".new", "wb").write(content)
os.chmod(path + ".new", 0o755)
os.rename(path + ".new", path)
"""


@pytest.fixture
def inventory(converged):
    """An inventory whose Patroni image is already on the hosts, and reports glibc 2.99."""

    def other_base_image(settings):
        settings.setdefault("build", {}).setdefault("images", {})["pgvector"] = (
            "kbpg-lab-pgvector:never-built"
        )

    path = converged.edited(converged.directory / "collations.yaml", other_base_image)
    image = patroni_image(read_context(Options(chosen=path))[0])
    converged.everywhere(
        f"""set -e
        docker run --name patch --network none --user 0 {image.name} python -c {shlex.quote(PATCH_LIBC)}
        docker commit -c 'USER 999:999' -c 'LABEL kbpg.inputs={image.inputs}' patch {image.previous_tag}
        docker rm patch""",
        DB,
    )
    yield path
    path.unlink()
    converged.everywhere(f"docker rmi {image.previous_tag} || true", DB)


def mismatches(lab, inventory):
    document = json.loads(lab.kbpg("diagnose", "--json", inventory=inventory).out)
    return [each for each in document["findings"] if each["id"] == "collation-version"]


def test_changed_collations_stop_the_rollout_and_are_reported_afterwards(converged, inventory):
    lab = converged
    with lab.connect("haproxy-01", 5432, admin=True) as connection:
        connection.execute(f"create database sorted template template0 locale '{LOCALE}'")
        connection.execute(f"create collation public.used (locale = '{LOCALE}')")
        connection.execute(f"create collation public.unused (locale = '{LOCALE}')")
        connection.execute("create table public.names (name text collate public.used primary key)")
    started = lab.started()
    refused = lab.kbpg("apply-all", inventory=inventory)
    print(refused.err)
    assert refused.code == 1, refused.output
    assert "collation public.used in database keybuzz" in refused.err
    assert "the default collation of database sorted" in refused.err
    assert "→ 2.99" in refused.err
    assert "unused" not in refused.err
    assert lab.started() == started
    assert mismatches(lab, lab.inventory) == []

    allowed = lab.kbpg("apply-all", "--allow-collation-change", inventory=inventory)
    print(allowed.output)
    assert allowed.code == 0, allowed.output
    found = mismatches(lab, inventory)
    assert len(found) == 2, found
    # Only one database is repaired: the way back is then a change for that one alone
    (remedy,) = (shlex.split(each["remedy"]) for each in found if "keybuzz" in each["seen"])
    assert lab.kbpg(*remedy[remedy.index("psql") :], inventory=inventory).code == 0
    (remaining,) = mismatches(lab, inventory)
    assert "database sorted" in remaining["seen"]
    back = lab.kbpg("apply-all")
    assert back.code == 1, back.output
    assert "public.used" in back.err
    assert "database sorted" not in back.err

    with lab.connect("haproxy-01", 5432, admin=True) as connection:
        connection.execute("drop table public.names; drop collation public.used, public.unused")
    lab.apply()
    assert mismatches(lab, lab.inventory) == []
    with lab.connect("haproxy-01", 5432, admin=True) as connection:
        connection.execute("drop database sorted")
