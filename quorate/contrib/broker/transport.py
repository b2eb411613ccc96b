"""Kombu's transport and channel.

A message becomes a job in each durable queue that it is routed to. Everything else is a broadcast:
Celery's events, the messages for private queues, such as replies, and those of fanout exchanges.
"""

import os
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec
from celery import current_app
from celery.exceptions import ImproperlyConfigured
from kombu.transport import base, virtual

from quorate import __version__
from quorate.wire.broker import NAMESPACE, TASK_ID

from . import messages, revocations
from .bindings import FANOUT, Binding, Bindings
from .broadcasts import QUEUED, Broadcasts, Inbox
from .cluster import Address, Cluster, ConnectionFailed, Refused, split_key, with_key
from .messages import Message, Publication
from .worker_hooks import DELIVERIES, DRIVER, EVENT_EXCHANGES, worker_of
lazy from .deliveries import JobConsumer

TRANSIENT = 1  # AMQP's delivery mode
TURN_SECONDS = 0.005  # After this time of deliveries, the worker's other work gets its turn.


class _Declaration(NamedTuple):
    is_private: bool = False  # The queue ends with the process that declares it.
    is_temporary: bool = False  # A broker would delete the queue when it is no longer used.


class _Subscription(NamedTuple):
    inbox: Inbox
    callback: Callable[[Any], object]
    no_ack: bool


class _NoRedis:
    """Stands in for the Redis client that some applications take from their broker's channel. Its
    commands raise an OSError, which such code usually handles as an outage."""

    def __getattr__(self, name: str) -> Callable[..., None]:
        if "_" in name or name == "connection":  # Celery probes for these.
            raise AttributeError(name)

        def command(*args: Any, **options: Any) -> None:
            raise OSError(f"The broker is Quorate, so the Redis command {name!r} cannot run.")

        return command


class Channel(virtual.Channel):
    supports_fanout = True
    client = _NoRedis()

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self.jobs: JobConsumer | None = None
        self._transport = connection
        self._pid = os.getpid()
        self._subscriptions: dict[str, _Subscription] = {}  # by queue
        self._unacknowledged: dict[str, tuple[Inbox, Message]] = {}  # broadcasts, by delivery tag
        self._has_sent_events = False

    @property
    def cluster(self) -> Cluster:
        return self._transport.cluster

    @property
    def state(self) -> Any:
        """Kombu goes on using a channel that it has replaced while it retried a declaration."""
        if self.connection is None:
            raise ConnectionFailed("Quorate: the channel was closed after a connection error")
        return self.connection.state

    @property
    def _broadcasts(self) -> Broadcasts:
        return self.cluster.part(Broadcasts)

    # -- queues ----------------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def _declaration(self, queue: str) -> _Declaration:
        return self._transport.declarations.get(queue, _Declaration())

    def _new_queue(self, queue: str, **options: Any) -> None:
        if "durable" not in options:  # The caller only wants the queue's size.
            return
        auto_delete = bool(options.get("auto_delete"))
        expires = "x-expires" in (options.get("arguments") or ())
        is_temporary = auto_delete or expires
        # Celery declares the reply queue of `rpc://` as durable, and usually lets it expire.
        is_reply_queue = auto_delete and (
            expires or not options["durable"] or queue == current_app.thread_oid
        )
        is_private = bool(options.get("exclusive")) or is_reply_queue
        self._transport.declarations[queue] = _Declaration(is_private, is_temporary)
        if is_private:
            self._open_inbox(queue)
        elif not is_temporary:
            self.cluster.part(Bindings).add("", Binding(queue, None, queue), is_temporary=False)

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str | None, queue: str) -> None:
        is_private, is_temporary = self._declaration(queue)
        if is_private or (is_temporary and not self.state.exchanges[exchange]["durable"]):
            self._open_inbox(queue)
        elif self.typeof(exchange).type == "fanout":
            self.cluster.part(Bindings).add(exchange, FANOUT, is_temporary=False)
        else:
            binding = Binding(routing_key or "", pattern, queue)
            self.cluster.part(Bindings).add(exchange, binding, is_temporary=is_temporary)

    def queue_unbind(
        self, queue: str, exchange: str = "", routing_key: str = "", *args: Any, **options: Any
    ) -> None:
        super().queue_unbind(queue, exchange, routing_key, *args, **options)
        self.cluster.part(Bindings).remove(exchange, Binding(routing_key, None, queue))

    def _open_inbox(self, queue: str) -> Inbox:
        inbox = self._broadcasts.open_inbox(queue)
        for exchange, routing_key, arguments in self.state.queue_bindings(queue):
            kind = self.typeof(exchange)
            entry = kind.prepare_bind(queue, exchange, routing_key or "", arguments)
            is_fanout = kind.type == "fanout"
            inbox.bind(exchange, FANOUT if is_fanout else Binding(*entry))
        return inbox

    def _queue_path(self, queue: str) -> str:
        return f"/v1/queues/{quote(self.cluster.queue_name(queue), safe='')}"

    def _size(self, queue: str) -> int:
        if self._declaration(queue).is_private:
            return len(self._broadcasts.inboxes.get(queue, ()))
        return self._count(queue, "ready")

    def _count(self, queue: str, state: str) -> int:
        try:
            return int(self.cluster.get(self._queue_path(queue))[state])
        except Refused as error:
            if error.code != "unknown_queue":
                raise
            return 0

    def _purge(self, queue: str) -> int:
        """Spares all countdowns if the queue has a worker, which would hold them on Redis."""
        if self._declaration(queue).is_private:
            return sum(1 for _ in iter(self._open_inbox(queue).take, None))
        name = self.cluster.queue_name(queue)
        has_worker = any(name in each["queues"] for each in messages.consumers_of(self.cluster))
        body = {"spare_delayed": has_worker}
        count, path = 0, f"{self._queue_path(queue)}/purge"
        while True:
            purged = msgspec.json.decode(self.cluster.request("POST", path, body, wait_seconds=60))
            count += int(purged["cancelled"])
            if not purged["more"]:
                return count

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any
    ) -> None:
        if if_empty and self._size(queue):
            return
        if not self._declaration(queue).is_private:
            self._cancel_pending(queue, {})
            for exchange, routing_key, _ in [("", queue, None), *self.state.queue_bindings(queue)]:
                self.cluster.part(Bindings).remove(exchange, Binding(routing_key, None, queue))
        self.after_reply_message_received(queue)

    def after_reply_message_received(self, queue: str) -> None:
        """Forgets the queue in this process."""
        self._broadcasts.close_inbox(queue)
        self._transport.declarations.pop(queue, None)
        for binding in [*self.state.queue_bindings(queue)]:
            super().queue_unbind(queue, *binding)
        self.state.queue_bindings_delete(queue)

    # -- sending ---------------------------------------------------------------------------------

    def basic_publish(self, message: Message, exchange: str, routing_key: str, **_: Any) -> None:
        exchange, routing_key, properties = exchange or "", routing_key or "", message["properties"]
        if not isinstance(properties.get("delivery_tag"), Publication):
            properties["delivery_tag"] = Publication.new()
        properties.pop(NAMESPACE, None)
        if self.cluster.prefix:
            properties[NAMESPACE] = self.cluster.prefix
        properties.pop("body_encoding", None)  # A message from another broker may have one.
        properties["delivery_info"] = {"exchange": exchange, "routing_key": routing_key}
        if exchange in EVENT_EXCHANGES:
            # Events must not hold up a worker's main process, which sends several for each task.
            may_wait = Transport.consuming_pid == os.getpid()
            self._has_sent_events |= may_wait
            self._broadcasts.send(exchange, routing_key, message, may_wait=may_wait)
            return
        if self.typeof(exchange).type != "fanout":
            task = messages.task_fields(message)
            is_transient = task is None and properties.get("delivery_mode") == TRANSIENT
            queues = self._route(exchange, routing_key, task is not None, is_transient)
            priority = 1 + self._get_message_priority(message, self._transport.is_nine_highest)
            for queue in sorted(queues):
                messages.submit(self.cluster, queue, message, task, priority)
            if queues and (task is not None or not exchange or not is_transient):
                return
            if queues:  # Private queues may be bound to the exchange too.
                message = {**message, "properties": {**properties, QUEUED: sorted(queues)}}
        elif task_ids := revocations.revoked_by(exchange, message):
            revocations.remember(self.cluster, task_ids)
            self._broadcasts.send(exchange, routing_key, message, may_wait=False)
            revocations.cancel_pending(self.cluster, task_ids)
            return
        self._broadcasts.send(exchange, routing_key, message, may_wait=False)

    def _route(
        self, exchange: str, routing_key: str, is_task: bool, is_transient: bool
    ) -> set[str]:
        """Returns the durable queues for a message. Most transient messages have none."""
        if is_task and not exchange:
            return {routing_key}
        bindings = self.cluster.part(Bindings)
        queues = bindings.queues_for(exchange, routing_key, is_expected=not is_transient)
        if is_task and not (queues := queues.union(self._lookup(exchange, routing_key))):
            raise Refused(
                f"Quorate: no queue is bound to the exchange {exchange!r} with the routing key "
                f"{routing_key!r}, so the task was not sent. Declare one in task_queues."
            )
        return queues - {FANOUT.queue}

    # -- receiving -------------------------------------------------------------------------------

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **options: Any
    ) -> None:
        self._transport.prepare_to_receive()
        worker = worker_of(self)
        kinds = {self.typeof(each.exchange).type for each in self.state.queue_bindings(queue)}
        is_private = self._declaration(queue).is_private
        if worker is None or is_private or "fanout" in kinds:
            inbox = self._open_inbox(queue)
            self._subscriptions[queue] = _Subscription(inbox, callback, no_ack)
            inbox.wake = self._transport.wake
            inbox.wake()
        if kinds != {"fanout"} and (not is_private or (worker is not None and not no_ack)):
            from .deliveries import JobConsumer  # A sender does not load the worker's code.

            if worker is None and self._count(queue, "scheduled"):
                self._hand_out_countdowns(queue)
            self.jobs = self.jobs or JobConsumer(self, worker)
            self.jobs.queues[self.cluster.queue_name(queue)] = callback, no_ack
            self.jobs.update_offer()
            Transport.consuming_pid = os.getpid()
        self._consumers.add(consumer_tag)
        self._tag_to_queue[consumer_tag] = queue

    def _hand_out_countdowns(self, queue: str) -> None:
        """Makes the queue's countdowns due. Only Celery's workers wait for an ETA, so any other
        consumer, such as `celery migrate`, gets these messages at once. They keep their ETA."""
        name = self.cluster.queue_name(queue)
        for job in self.cluster.items("/v1/jobs", queue=name, status="pending"):
            if job["reason"] == "scheduled" and TASK_ID in (job.get("metadata") or ()):
                try:
                    self.cluster.request("PATCH", f"/v1/jobs/{job['job_id']}", {"delay_seconds": 0})
                except Refused as error:
                    if error.code not in ("conflict", "not_cancellable"):  # It has started.
                        raise

    def basic_cancel(self, consumer_tag: str) -> None:
        self._consumers.discard(consumer_tag)
        queue = self._tag_to_queue.pop(consumer_tag, None)
        if queue is None or self._pid != os.getpid():  # A fork must leave its parent's jobs alone.
            return
        if (subscription := self._subscriptions.pop(queue, None)) is not None:
            subscription.inbox.wake = None
            if subscription.inbox.is_bound:  # The `rpc://` backend comes back to its unbound queue.
                self._broadcasts.close_inbox(queue)
        if self.jobs is not None and (name := self.cluster.queue_name(queue)) in self.jobs.queues:
            del self.jobs.queues[name]
            self.jobs.update_offer()

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        self.qos.prefetch_count = prefetch_count
        if self.jobs is not None:
            self.jobs.set_prefetch(prefetch_count)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        if not self._declaration(queue).is_private:
            raise Refused(
                "Quorate: basic_get and get_nowait do not work on durable queues. Use a consumer, "
                "or get(timeout=...)."
            )
        return self._take(self._open_inbox(queue), no_ack)

    def _take(self, inbox: Inbox, no_ack: bool) -> Any:
        if (message := inbox.take()) is None:
            return None
        if not no_ack:
            self._unacknowledged[message["properties"]["delivery_tag"]] = inbox, message
        return self.message_to_python(message)

    def deliver_broadcast(self) -> bool:
        """Delivers one broadcast, and returns whether there was one."""
        for inbox, callback, no_ack in self._subscriptions.values():
            if inbox and (message := self._take(inbox, no_ack)) is not None:
                callback(message)
                return True
        return False

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        if (delivery := DELIVERIES.get(delivery_tag)) is not None:
            delivery.on_ack()
        self._unacknowledged.pop(delivery_tag, None)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if (delivery := DELIVERIES.get(delivery_tag)) is not None:
            delivery.on_reject(requeue)
        elif (taken := self._unacknowledged.pop(delivery_tag, None)) is not None and requeue:
            taken[0].put_back(taken[1])

    def basic_recover(self, requeue: bool = False) -> None:
        for delivery in [*self.jobs.open.values()] if self.jobs is not None else ():
            delivery.release()

    def close(self) -> None:
        jobs, self.jobs = self.jobs, None
        if self._pid == os.getpid():
            if jobs is not None:
                jobs.close()
            if self._has_sent_events:
                self._broadcasts.flush()
        super().close()


class Transport(virtual.Transport):
    """One Kombu connection. The background thread queues work for the consuming thread, and wakes
    that through a pair of sockets, which Celery's event loop and gevent can both wait for."""

    Channel = Channel
    driver_type = driver_name = DRIVER
    can_parse_url = True
    connection_errors = (*virtual.Transport.connection_errors, ConnectionFailed)
    recoverable_connection_errors = connection_errors
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )
    consuming_pid = 0  # This process, once it consumes jobs.

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        # Celery shows a connection's host name to anybody, and hides only its password.
        client.hostname, key = split_key(client.hostname or "")
        client.password = key or client.password
        address = Address.parse(client.hostname, client.password, client.ssl)
        prefix = address.prefix + (client.transport_options.get("global_keyprefix") or "")
        self.address = address._replace(prefix=prefix)
        if (highest := client.transport_options.get("highest_priority", 0)) not in (0, 9):
            raise ImproperlyConfigured("highest_priority must be 0 (Redis) or 9 (RabbitMQ).")
        self.is_nine_highest = highest == 9
        self.declarations: dict[str, _Declaration] = {}
        self._turn_ends_at = 0.0
        self._calls = deque[Callable[[], bool | None]]()
        self._wake_pair: tuple[socket.socket, socket.socket] | None = None  # reader and writer
        self._is_woken = False
        self._hub: Any = None

    @property
    def cluster(self) -> Cluster:
        return Cluster.at(self.address)

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        key = self.client.password
        return with_key(split_key(uri)[0], key if include_password else key and mask)

    def establish_connection(self) -> Any:
        self.cluster.check_connection()
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        self.unregister_from_event_loop(connection, self._hub)
        sockets, self._wake_pair = self._wake_pair, None
        for each in sockets or ():
            each.close()

    def prepare_to_receive(self) -> socket.socket:
        if self._wake_pair is None:
            self._wake_pair = socket.socketpair()
            self._wake_pair[1].setblocking(False)
        return self._wake_pair[0]

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._hub, self._hub_pid = loop, os.getpid()
        loop.add_reader(self.prepare_to_receive(), self._on_readable)
        loop.on_tick.add(self._offer_new_tasks)

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        hub, self._hub = self._hub, None
        if hub is not None and self._hub_pid == os.getpid():
            hub.on_tick.discard(self._offer_new_tasks)
            hub.remove(self.prepare_to_receive())

    def call_soon(self, call: Callable[[], bool | None], *, is_urgent: bool = False) -> None:
        """Runs `call` in the consuming thread. It returns whether it has delivered a message."""
        (self._calls.appendleft if is_urgent else self._calls.append)(call)
        self.wake()

    def wake(self) -> None:
        if not self._is_woken and (sockets := self._wake_pair) is not None:
            self._is_woken = True
            with suppress(OSError):  # The connection has just been closed.
                sockets[1].send(b"!")

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        self._offer_new_tasks()
        deadline = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_one():
            self._wait(None if deadline is None else max(deadline - time.monotonic(), 0))

    def _wait(self, seconds: float | None) -> None:
        reader = self.prepare_to_receive()
        if reader.gettimeout() != seconds:
            reader.settimeout(seconds)
        try:
            reader.recv(64)
        except BlockingIOError:
            raise TimeoutError from None
        finally:
            self._is_woken = False

    def _on_readable(self) -> None:
        with suppress(TimeoutError):
            self._wait(0)
        self._turn_ends_at = time.monotonic() + TURN_SECONDS
        has_more = True
        try:
            while has_more and time.monotonic() < self._turn_ends_at:
                has_more = self._deliver_one()
        finally:
            if has_more:
                self.wake()

    def end_turn(self) -> None:
        """Lets the worker's event loop run its timers before the next delivery."""
        self._turn_ends_at = 0.0

    def _deliver_one(self) -> bool:
        """Control messages come first, because they may revoke a task that is waiting here."""
        for channel in self.channels:
            if channel.deliver_broadcast():
                return True
        while self._calls:
            if self._calls.popleft()():
                return True
        return False

    def _offer_new_tasks(self) -> None:
        for channel in self.channels:
            if channel.jobs is not None:
                channel.jobs.offer_new_tasks()
