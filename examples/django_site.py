"""Django in one file: views submit a job, show it live in a page, read and cancel it; the job uses
the ORM.

    pip install django
    cd examples && python django_site.py migrate
    python django_site.py runserver 8090        # then: curl -X POST localhost:8090/users/ann
    quorate worker django_site:app              # and open http://localhost:8090/jobs/JOB/page

A project of several files has `manage.py quorate_worker`, which runs Django's own tasks, too:
docs/move/django.md.
"""

import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from uuid import UUID

import django
from django.conf import settings

DATABASE = os.environ.get("SITE_DATABASE", str(Path(__file__).with_name("site.sqlite3")))
if not settings.configured:
    settings.configure(
        DEBUG=True,
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": DATABASE}},
    )
    django.setup()

from django.contrib.auth.models import User  # noqa: E402
from django.core.management import execute_from_command_line  # noqa: E402
from django.http import (  # noqa: E402
    HttpRequest,
    HttpResponse,
    JsonResponse,
    StreamingHttpResponse,
)
from django.urls import path  # noqa: E402

from quorate import Conflict, Context, NotFound, Scheduler, ThreadStopped  # noqa: E402, ThreadStopped

app = Scheduler(name="django-site")


@app.task(timeout="30s")
def welcome(user_id: int, ctx: Context) -> str:
    user = User.objects.get(id=user_id)
    user.first_name = user.username.title()
    user.save()
    ctx.log(f"{user.first_name} has a name")
    return f"welcome, {user.first_name}"


@app.task(timeout="10m")
def newsletter(seconds: float, ctx: Context) -> int:
    """A long job. If its worker is replaced, the next worker continues at the checkpoint."""
    for percent in range(ctx.last_checkpoint or 0, 100):
        if ctx.cancelled:
            raise ThreadStopped
        ctx.progress(percent / 100, f"mail {percent}")
        ctx.log(f"mail {percent} sent")
        ctx.checkpoint(percent + 1)
        time.sleep(seconds / 100)
    return User.objects.count()


def users(request: HttpRequest, name: str) -> JsonResponse:
    user, _ = User.objects.get_or_create(username=name)
    job = welcome.submit_sync(user.id, key=f"welcome-{user.id}")
    return JsonResponse({"job": job.public_id()}, status=202)


def newsletters(request: HttpRequest) -> JsonResponse:
    return JsonResponse({"job": newsletter.submit_sync(30.0).public_id()}, status=202)


def look(request: HttpRequest, public_id: UUID) -> JsonResponse:
    try:
        job = app.handle_sync(public_id=public_id).job()
    except NotFound:
        return JsonResponse({"error": "no such job"}, status=404)
    return JsonResponse({"status": job.status, "output": job.output})


def cancel(request: HttpRequest, public_id: UUID) -> JsonResponse:
    try:
        return JsonResponse({"status": app.handle_sync(public_id=public_id).cancel().status})
    except Conflict as error:  # it is over
        return JsonResponse({"error": str(error)}, status=409)


def events(request: HttpRequest, public_id: UUID) -> StreamingHttpResponse:
    """For a page: the browser needs neither the address of a node nor a key. Each page that is
    open takes a thread of the server, so give gunicorn `--threads 50`."""

    def told() -> Iterator[str]:
        for event in app.handle_sync(public_id=public_id).events():
            shown = {"status": event.status, "text": event.text}
            if event.progress is not None:
                shown["done"] = event.progress.fraction
            yield f"event: {event.kind}\ndata: {json.dumps(shown)}\n\n"

    return StreamingHttpResponse(told(), content_type="text/event-stream")


PAGE = """<!doctype html><title>Job</title>
<progress id=done max=1 value=0></progress> <b id=status></b>
<button onclick="fetch('cancel', {method: 'POST'})">Cancel</button><pre id=log></pre>
<script>
const events = new EventSource("events"), at = (id) => document.getElementById(id);
const hear = (kind, show) => events.addEventListener(kind, (e) => show(JSON.parse(e.data)));
hear("state", (told) => { at("status").textContent = told.status; });
hear("progress", (told) => { at("done").value = told.done; });
hear("log", (told) => { at("log").append(told.text + "\\n"); });
hear("end", (told) => { at("status").textContent = told.status; events.close(); });
</script>"""


def page(request: HttpRequest, public_id: UUID) -> HttpResponse:
    return HttpResponse(PAGE)


urlpatterns = [
    path("users/<str:name>", users),
    path("newsletters", newsletters),
    path("jobs/<uuid:public_id>", look),
    path("jobs/<uuid:public_id>/cancel", cancel),
    path("jobs/<uuid:public_id>/events", events),
    path("jobs/<uuid:public_id>/page", page),
]

if __name__ == "__main__":
    execute_from_command_line(sys.argv)
