"""A Wagtail site with 5,000 pages. It runs in the applications' virtual environment, with the login in $DATABASE.

`create` fills the database. `visit` acts as readers and an editor, and prints Wagtail's statements as JSON.
"""

import json
import os
import sys
from datetime import timedelta

import django
from django.conf import settings

SECTIONS = 100
PAGES_PER_SECTION = 50
VISITS = 5
WAGTAIL_APPS = ["contrib.redirects", "sites", "users", "snippets", "documents", "images", "search", "admin"]
DJANGO_APPS = ["auth", "contenttypes", "sessions", "messages", "postgres", "staticfiles"]
TEMPLATE_OPTIONS = {
    "loaders": [
        ("django.template.loaders.locmem.Loader", {"wagtailcore/page.html": "{{ page.title }}"}),
        ("django.template.loaders.cached.Loader", ["django.template.loaders.app_directories.Loader"]),
    ],
    "context_processors": [
        "django.template.context_processors.request",
        "django.contrib.auth.context_processors.auth",
    ],
}
urlpatterns = []


def set_up():
    settings.configure(
        INSTALLED_APPS=[
            *(f"wagtail.{name}" for name in WAGTAIL_APPS),
            *("wagtail", "taggit", "django_filters"),
            *(f"django.contrib.{name}" for name in DJANGO_APPS),
        ],
        MIDDLEWARE=[
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
            "django.contrib.messages.middleware.MessageMiddleware",
            "wagtail.contrib.redirects.middleware.RedirectMiddleware",
        ],
        TEMPLATES=[
            {"BACKEND": "django.template.backends.django.DjangoTemplates", "OPTIONS": TEMPLATE_OPTIONS}
        ],
        DATABASES={
            "default": {"ENGINE": "django.db.backends.postgresql", **json.loads(os.environ["DATABASE"])}
        },
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="test",
        STATIC_URL="/static/",
        WAGTAIL_SITE_NAME="test",
        WAGTAIL_ENABLE_UPDATE_CHECK=False,
        WAGTAILADMIN_BASE_URL="http://localhost",
    )
    django.setup()


def create():
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from wagtail.models import Page

    call_command("migrate", verbosity=0)
    editors = User.objects.bulk_create(User(username=f"editor-{n}", is_superuser=True) for n in range(50))

    def add_children(parent, count):
        Page.objects.filter(pk=parent.pk).update(numchild=count)
        return Page.objects.bulk_create(
            Page(
                title=f"Page {n}",
                draft_title=f"Page {n}",
                slug=f"page-{parent.pk}-{n}",
                url_path=f"{parent.url_path}page-{parent.pk}-{n}/",
                path=f"{parent.path}{n + 1:04}",
                depth=parent.depth + 1,
                locale_id=parent.locale_id,
                owner=editors[n % len(editors)],
            )
            for n in range(count)
        )

    for section in add_children(Page.objects.get(depth=2), SECTIONS):
        add_editorial_history(add_children(section, PAGES_PER_SECTION))


def add_editorial_history(pages):
    from django.utils.timezone import now
    from wagtail.contrib.redirects.models import Redirect
    from wagtail.models import Comment, PageLogEntry, PageSubscription, Revision

    kind = pages[0].content_type
    revisions = Revision.objects.bulk_create(
        Revision(
            content_type=kind,
            base_content_type=kind,
            object_id=page.pk,
            user=page.owner,
            created_at=now() - timedelta(hours=page.pk),
            content={"pk": page.pk, "title": page.title},
        )
        for page in pages * 2
    )
    PageLogEntry.objects.bulk_create(
        PageLogEntry(
            content_type=kind,
            page_id=each.object_id,
            revision=each,
            user=each.user,
            action="wagtail.edit",
            timestamp=each.created_at,
        )
        for each in revisions
    )
    Comment.objects.bulk_create(
        Comment(page=page, user=page.owner, text="Fine", contentpath="title") for page in pages
    )
    PageSubscription.objects.bulk_create(
        PageSubscription(page=page, user=page.owner, comment_notifications=False) for page in pages
    )
    Redirect.objects.bulk_create(Redirect(old_path=f"/old/{page.pk}", redirect_page=page) for page in pages)


def visit():
    from django.db import connection
    from django.test import Client
    from django.urls import include, path
    from wagtail.models import Page

    urlpatterns.extend([path("admin/", include("wagtail.admin.urls")), path("", include("wagtail.urls"))])
    statements = []

    def record(execute, text, parameters, many, context):
        if text.startswith(("SELECT", "UPDATE", "DELETE")):
            statements.append(connection.ops.compose_sql(text, parameters))
        return execute(text, parameters, many, context)

    client = Client()
    pages = list(Page.objects.filter(depth=4))[500::901][:VISITS]
    with connection.execute_wrapper(record):
        for page in pages:
            client.force_login(page.owner)
            page.save_revision(user=page.owner, log_action=True).publish(user=page.owner)
            for url in (
                page.url,
                f"/old/{page.pk}",
                "/admin/",
                f"/admin/pages/{page.get_parent().pk}/",
                f"/admin/pages/{page.pk}/edit/",
                f"/admin/pages/{page.pk}/history/",
            ):
                assert client.get(url).status_code in (200, 301), url
            page.copy(update_attrs={"slug": "copy"}, user=page.owner).delete(user=page.owner)
    print(json.dumps(statements))


if __name__ == "__main__":
    set_up()
    {"create": create, "visit": visit}[sys.argv[1]]()
