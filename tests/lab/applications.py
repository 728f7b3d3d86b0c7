"""Two real applications from a virtual environment with wagtail, matrix-synapse and psycopg2."""

import json
import subprocess
import threading
import urllib.request
from contextlib import contextmanager, suppress

from tests.fakes.ports import reserved_port
from tests.lab.harness import killed_on_exit

from kbpg.common.wait import Poll

WAGTAIL = """
import json, os, sys, uuid
import django
from django.conf import settings
apps = "contrib.forms contrib.redirects embeds sites users snippets documents images search admin".split()
own = "auth contenttypes sessions messages postgres staticfiles".split()
settings.configure(
    INSTALLED_APPS=[*("wagtail." + a for a in apps), "wagtail", "taggit", *("django.contrib." + a for a in own)],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **json.loads(os.environ["DATABASE"])}},
    SECRET_KEY="test", STATIC_URL="/static/", ROOT_URLCONF="wagtail.urls",
)
django.setup()
from django import db
from django.core.management import call_command
from wagtail.models import Page
call_command("migrate", verbosity=0)
for _ in sys.stdin:
    try:
        with db.transaction.atomic():
            page = Page.objects.get(depth=2).add_child(instance=Page(title=uuid.uuid4().hex))
            page.save_revision().publish()
        print(page.title, flush=True)
    except db.Error:
        db.connection.close()
        print(flush=True)
"""


class Application:
    """`QUERY` lists the keys of all writes, and `acknowledged` has those that the application has confirmed."""

    def __init__(self, python, directory):
        self.python, self.directory, self.acknowledged = python, directory, set()

    def await_writes(self):
        before = len(self.acknowledged)
        assert Poll(240, 0.1).until(lambda: len(self.acknowledged) > before + 2)

    @contextmanager
    def writing(self, **login):
        def repeat():
            while not stop.wait(0.5):
                with suppress(OSError):
                    self.acknowledged |= {write()} - {""}

        stop = threading.Event()
        with self._running(**login) as write:
            (thread := threading.Thread(target=repeat, daemon=True)).start()
            try:
                self.await_writes()
                yield
            finally:
                stop.set()
                thread.join(60)


class Wagtail(Application):
    QUERY = "select title from wagtailcore_page"

    @contextmanager
    def _running(self, dbname, **login):
        database = {key.upper(): value for key, value in {**login, "name": dbname}.items()}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(
            [self.python, "-c", WAGTAIL], env={"DATABASE": json.dumps(database)}, **pipes
        ) as process:

            def publish_page():
                print(file=process.stdin, flush=True)
                return process.stdout.readline().strip()

            yield publish_page


class Synapse(Application):
    QUERY = "select event_id from events"
    token = room = ""

    @contextmanager
    def _running(self, **login):
        def post(path, **body):
            request = urllib.request.Request(
                f"http://127.0.0.1:{port}/_matrix/client/v3/{path}",
                json.dumps(body).encode(),
                {"Authorization": f"Bearer {self.token}"} if self.token else {},
            )
            with urllib.request.urlopen(request, timeout=30) as response:  # noqa: S310
                return json.load(response)

        def send_message():
            self.token = (
                self.token
                or post("register", password="test", auth={"type": "m.login.dummy"})["access_token"]
            )
            self.room = self.room or post("createRoom")["room_id"]
            return post(f"rooms/{self.room}/send/m.room.message", msgtype="m.text", body="hello")["event_id"]

        port = reserved_port()
        with (self.directory / "synapse.log").open("a") as log:
            listener = {
                "port": port,
                "bind_addresses": ["127.0.0.1"],
                "type": "http",
                "resources": [{"names": ["client"]}],
            }
            config = {
                "server_name": "localhost",
                "listeners": [listener],
                "database": {"name": "psycopg2", "allow_unsafe_locale": True, "args": login},
                "report_stats": False,
                "trusted_key_servers": [],
                "federation_domain_whitelist": [],
                "enable_registration": True,
                "enable_registration_without_verification": True,
                "rc_message": {"per_second": 99, "burst_count": 99},
                "background_updates": {"sleep_enabled": False},
                "signing_key": f"ed25519 test {'A' * 43}",
            }
            (self.directory / "synapse.yaml").write_text(json.dumps(config))
            argv = [self.python, "-m", "synapse.app.homeserver", "-c", "synapse.yaml"]
            with killed_on_exit(subprocess.Popen(argv, cwd=self.directory, env={}, stderr=log)):
                yield send_message
