"""Settings of the test project. Its databases are on the server that SHOP_SERVER names, or else in
SQLite files, because connections to in-memory databases are never closed."""

import os
from pathlib import Path
from urllib.parse import urlsplit

FOLDER = Path(os.environ["SHOP_FOLDER"])
SECRET_KEY = "of tests"
USE_TZ = True
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop_settings"
SERVER = urlsplit(os.environ.get("SHOP_SERVER", ""))
if SERVER.scheme == "mysql":
    import pymysql

    pymysql.version_info = (2, 2, 8, "final", 0)  # of mysqlclient, for which Django looks
    pymysql.install_as_MySQLdb()


def database(name: str) -> dict[str, object]:
    if not SERVER.scheme:
        return {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": FOLDER / f"{name}.db",
            "TEST": {"NAME": FOLDER / f"test-{name}.db"},
            "OPTIONS": {"timeout": 20},
        }
    return {
        "ENGINE": f"django.db.backends.{SERVER.scheme}",
        "NAME": f"{SERVER.path[1:]}_{name}",
        "HOST": SERVER.hostname,
        "PORT": SERVER.port,
        "USER": SERVER.username,
    }


DATABASES = {name: database(name) for name in ("default", "other")}
INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "quorate.django",
    "orders",
]
# Skip the migrations of Django's own apps and create their tables directly, which is faster.
MIGRATION_MODULES = dict.fromkeys(("admin", "auth", "contenttypes", "sessions"))
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
STATIC_URL = "static/"
OURS = {"BACKEND": "quorate.django.TaskBackend", "QUEUES": ["default", "mail"]}
TASKS = {
    "default": OURS,
    "on_default": {**OURS, "OPTIONS": {"enqueue_on_commit": "default"}},
    "at_once": {**OURS, "OPTIONS": {"enqueue_on_commit": False}},
    "outbox": {**OURS, "OPTIONS": {"outbox": "default"}},
}


def __getattr__(name: str) -> object:
    """Builds `urlpatterns` lazily, once the applications are loaded."""
    if name != "urlpatterns":
        raise AttributeError(name)
    from django.contrib import admin
    from django.urls import path

    return [path("admin/", admin.site.urls)]
