"""Django's settings. Only a broker with receipts, such as the ORM, delivers a task again."""

import os

import ledger

WORKER = "django-admin qcluster --settings on_django_q2"
SECRET_KEY = "rival"
INSTALLED_APPS = ["django_q"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "tasks.db"}}
Q_CLUSTER = {"orm": "default", "workers": 2, "timeout": 1, "retry": 2}
Q_CLUSTER |= {
    "redis": {"orm": None, "redis": ledger.REDIS},
    "retries": {"max_attempts": 3},
    "no_retries": {"ack_failures": True},
    "timeout_with_retries": {"max_attempts": 3, "retry": 4},
    "shutdown": {"timeout": 50, "retry": 60},
}.get(os.environ["RIVALS_CASE"], {})


def enqueue(case):
    import django
    from django.core.management import call_command

    os.environ["DJANGO_SETTINGS_MODULE"] = __name__
    django.setup()
    call_command("migrate", verbosity=0)
    from django_q.tasks import async_task

    is_slow = case in ("timeout_with_retries", "shutdown")
    async_task("ledger.sleep" if is_slow else "ledger.fail", case)
