"""A small Django project with pgvector. The test appends the output of `kbpg uri --format django` to a copy."""

import multiprocessing

# Django 5.2 cannot run tests in parallel with forkserver, the default since Python 3.14
multiprocessing.set_start_method("fork", force=True)

INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.postgres", "library"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
SECRET_KEY = "test"
