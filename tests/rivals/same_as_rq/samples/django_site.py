"""Django's ORM, templates, translations and mail, configured at import."""

import uuid
from datetime import UTC, datetime
from pathlib import Path

import django
from django.conf import settings
from django.core.mail import EmailMessage
from django.db import connection, models, transaction
from django.template import Context, Engine
from django.utils import timezone, translation

from ..declaration import sample

settings.configure(
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": ".site.db",
            "OPTIONS": {"timeout": 30, "transaction_mode": "IMMEDIATE"},
        }
    },
    USE_TZ=True,
    TIME_ZONE="UTC",
)
django.setup()
with connection.cursor() as cursor:
    cursor.execute("CREATE TABLE IF NOT EXISTS site_account (id INTEGER PRIMARY KEY, owner, cents)")
timezone.activate("Europe/Berlin")

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)


class Account(models.Model):
    owner = models.TextField()
    cents = models.IntegerField()

    class Meta:
        app_label = "site"


@sample()
def credit_in_a_transaction(folder: str):
    accounts = Account.objects.filter(owner=(owner := uuid.uuid4().hex))
    with transaction.atomic():
        Account.objects.create(owner=owner, cents=100)
        accounts.update(cents=models.F("cents") + 50)
        transaction.on_commit(lambda: Path(folder, "committed.txt").write_text("yes"))
    return list(accounts.values_list("cents"))


@sample(args=("de",))
def render_mail(folder: str, language: str) -> str:
    with translation.override(language), timezone.override("Asia/Tokyo"):
        body = Engine().from_string("{{ at }}: {{ sum }}").render(Context({"at": NOON, "sum": 1.5}))
    return EmailMessage("Invoice", body, to=["ann@example.org"]).message().get_payload()


@sample()
def use_the_time_zone_of_the_import(folder: str) -> str:
    return timezone.localtime(NOON).isoformat()


@sample(overlaps=False, differs={"direct": "Direct calls share the active language."})
def activate_a_language(folder: str) -> str:
    before = translation.get_language()
    translation.activate("fr")
    return before
