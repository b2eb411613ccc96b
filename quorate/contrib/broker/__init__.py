"""Quorate as the broker and the result backend of Celery. Importing it registers `quorate://`.

    import quorate.broker

    app = Celery(broker="quorate://a,b,c", backend="quorate://a,b,c")

    transport        Kombu's interface: decides whether a message is a job or a broadcast
    messages         converts between messages and jobs
    bindings         shares the bindings of queues, for routing through exchanges
    deliveries       receives jobs, and ends each with the outcome of its task
    broadcasts       sends and receives control messages and events
    backend          stores and awaits results; `chords` counts the members of chords
    chord_replays    lets a replayed member complete a chord that another backend counts
    beat             lets several `celery beat` processes send each run once
    revocations      makes a revoke outlast the workers that heard it
    worker_hooks     connects the transport to a Celery worker
    restricted_keys  lets a worker run with an API key for single queues
    scheduled_tasks  adds the cluster's countdowns to `celery inspect scheduled`
    unknown_tasks    logs the waiting tasks that no worker has registered
    cluster          the URL, the HTTP client and the errors

Invariants:

* A job is running until its task has ended, even if Celery acknowledges the message earlier.
* The queue decides whether a message is durable, not the message's delivery mode.
* Every write can be repeated after a lost response without a second effect.
* Celery's code runs only in Celery's threads, never on the background event loop.
"""

from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES

from . import beat, worker_hooks  # noqa: F401 (they connect to Celery's signals)
from .cluster import SCHEMES

for _scheme in SCHEMES:
    TRANSPORT_ALIASES[_scheme] = f"{__name__}.transport:Transport"
    BACKEND_ALIASES[_scheme] = f"{__name__}.backend:Backend"
