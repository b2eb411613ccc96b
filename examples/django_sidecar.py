"""The same for Django, whose views block: the node has a thread and an event loop of its own.

    gunicorn django_sidecar:application --workers 2   # then: curl -X POST localhost:8000/orders/42

In a project the two lines about `node` stand in `wsgi.py`, which only servers load, so that no
`manage.py migrate` starts a node.
"""

import os

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, JsonResponse
from django.urls import path

from quorate import Context, NotFound, Scheduler, Unavailable, embedded

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="for trying out only")
django.setup()
app = Scheduler(name="django-sidecar")


@app.task(queue="orders")
def ship(order_id: str, ctx: Context) -> str:
    return f"order {order_id} shipped by process {os.getpid()}"


def order(request: HttpRequest, order_id: str) -> JsonResponse:
    try:
        job = ship.submit_sync(order_id, key=f"order-{order_id}")
        return JsonResponse({"job": job.public_id(), "result": job.result(timeout=30)})
    except Unavailable as error:  # the node starts, or moves to the next process
        return JsonResponse({"error": str(error)}, status=503)


def show(request: HttpRequest, public_id: str) -> JsonResponse:
    try:
        return JsonResponse({"status": app.handle_sync(public_id=public_id).status()})
    except NotFound:
        return JsonResponse({"error": "no such job"}, status=404)


def health(request: HttpRequest) -> JsonResponse:
    carries = node.node is not None
    return JsonResponse({"scheduler": node.failure or "ok", "pid": os.getpid(), "carries": carries})


urlpatterns = [
    path("orders/<order_id>", order),
    path("jobs/<public_id>", show),
    path("health", health),
]
application = get_wsgi_application()
node = embedded(app).start()
