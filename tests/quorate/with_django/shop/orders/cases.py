"""Run by Django's own test runner, with a real node and a worker in this process."""

import socket
import time
import unittest
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from django.contrib.auth.models import Permission, User
from django.db import connections, transaction
from django.db.backends.signals import connection_created
from django.tasks import TaskResultStatus, task_backends
from django.tasks.exceptions import InvalidTaskBackend, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.test import TestCase, TransactionTestCase, override_settings
from django.utils import timezone
from shop_settings import OURS

from quorate import QuorateError, Unavailable, Worker
from quorate.clients.sync import LoopThread
from quorate.contrib.django.task_payloads_and_discovery import job_priority
from quorate.django import app as project

from .elsewhere import double
from .tasks import count, fail, greet, odd

HOSTILE = "</pre><script>alert(1)</script>"


async def _nothing() -> None: ...


def setUpModule() -> None:
    thread = LoopThread(_nothing)
    worker = Worker(project)
    thread.run(worker.__aenter__())
    unittest.addModuleCleanup(lambda: thread.run(worker.__aexit__(None, None, None)))


def ended(result):
    """Polls until the result is finished, because Django's results have no way to wait."""
    give_up_at = time.monotonic() + 30
    while not result.is_finished and time.monotonic() < give_up_at:
        result.refresh()
    return result


def left_to_commit() -> int:
    """Returns the number of rows in the outbox."""
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT count(*) FROM quorate_outbox")
        return cursor.fetchone()[0]


@contextmanager
def away(**more: object) -> Iterator[str]:
    """Points the task backend at an address where no node listens."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        nodes = f"http://127.0.0.1:{silent.getsockname()[1]}"
        options = {"nodes": nodes, "retry_seconds": 0.1, **more}
        with override_settings(TASKS={"default": {**OURS, "OPTIONS": options}}):
            yield nodes


class Running(TransactionTestCase):
    databases = ("default", "other")

    def test_results_tell_what_became_of_a_task(self):
        heard = []
        signals = [task_enqueued, task_started, task_finished]
        for each in signals:
            each.connect(lambda task_result, **_: heard.append(task_result.id), weak=False)
        due = count.using(priority=70, run_after=timezone.now() - timedelta(days=1))
        done = ended(due.enqueue(more=3))
        self.assertEqual((done.return_value, done.attempts, done.errors), (3, 1, []))
        self.assertEqual(heard, [done.id] * 3)
        self.assertTrue(done.enqueued_at <= done.started_at <= done.finished_at)
        self.assertEqual(count.get_result(done.id), done)
        self.assertEqual(done.task, due)
        greeted = ended(greet.enqueue("Ann"))
        self.assertEqual(greeted.return_value, f"Ann, you are 0: {greeted.id}")

    def test_a_schedule_needs_no_arguments(self):
        job = project.submit_sync("orders.tasks.count")
        self.assertEqual(job.result(30), 0)
        self.assertEqual(count.get_result(job.id).args, [])

    def test_errors_have_their_class_and_traceback(self):
        once, twice, typed = (
            ended(each) for each in (fail.enqueue(1), fail.enqueue(2), odd.enqueue())
        )
        self.assertEqual((once.return_value, once.attempts), (["Refused"], 2))
        self.assertEqual((twice.status, len(twice.errors)), (TaskResultStatus.FAILED, 2))
        self.assertEqual(twice.errors[1].exception_class.__module__, "orders.tasks")
        self.assertTrue(twice.errors[1].traceback.endswith("Refused: attempt 2\nof 2\n"))
        self.assertTrue(twice.errors[1].traceback.startswith("Traceback (most recent"))
        self.assertEqual(typed.errors[0].exception_class, TypeError)

    def test_no_job_leaves_a_connection_behind(self):
        made = []
        connection_created.connect(lambda connection, **_: made.append(connection), weak=False)
        for each in [greet.enqueue("Ann"), count.enqueue(), greet.enqueue("Bob"), count.enqueue()]:
            ended(each)
        self.assertTrue(made)
        self.assertEqual([each for each in made if each.connection is not None], [])

    def test_a_job_goes_where_its_transaction_goes(self):
        with transaction.atomic():
            User.objects.create(username="ann")
            kept = count.enqueue()
            with transaction.atomic("other"):
                with self.assertRaisesRegex(QuorateError, '"enqueue_on_commit": "default"'):
                    count.enqueue()
                both = count.using(backend="on_default").enqueue()
            with self.assertRaises(TaskResultDoesNotExist):
                count.get_result(kept.id)
            self.assertEqual(ended(count.using(backend="at_once").enqueue()).return_value, 0)
        self.assertEqual(ended(kept).return_value, 1)
        self.assertEqual(ended(both).return_value, 1)
        with transaction.atomic():
            lost = count.enqueue()
            transaction.set_rollback(True)
        with self.assertRaises(TaskResultDoesNotExist):
            lost.refresh()

    def test_the_outbox_has_the_job_until_its_transaction_commits(self):
        boxed = count.using(backend="outbox")
        with transaction.atomic():
            User.objects.create(username="ann")
            kept = boxed.enqueue()
            double.submit_sync(4, outbox="default", key="four")
            self.assertEqual(left_to_commit(), 2)
            self.assertEqual(boxed.get_result(kept.id), kept)
        with transaction.atomic():
            refused = boxed.enqueue()
            with connections["default"].cursor() as cursor:
                cursor.execute("UPDATE quorate_outbox SET batch = 'refused', error = 'too long'")
            refused.refresh()
            self.assertEqual(refused.status, TaskResultStatus.FAILED)
            self.assertEqual(refused.errors[0].traceback, "too long")
            transaction.set_rollback(True)
        self.assertEqual(ended(kept).return_value, 1)
        while left_to_commit():
            pass
        client, thread = project.sync_parts()
        (job,) = thread.run(client.jobs.list(name="double", key="four")).items
        self.assertEqual(project.handle_sync(job.id).result(30), 8)


class Enqueuing(TestCase):
    databases = ("default", "other")

    def test_a_test_decides_whether_callbacks_run(self):
        with self.captureOnCommitCallbacks() as callbacks:
            count.enqueue()
        self.assertEqual(len(callbacks), 1)
        with self.captureOnCommitCallbacks(execute=True):
            result = count.using(run_after=timezone.now() + timedelta(hours=1)).enqueue()
        self.assertEqual(count.get_result(result.id), result)
        self.assertEqual(result.status, TaskResultStatus.READY)

    def test_what_waits_in_the_outbox_is_known_while_the_cluster_is_away(self):
        with away(outbox="default"):
            kept = count.enqueue()
            self.assertEqual(count.get_result(kept.id), kept)
            with self.assertRaises(Unavailable):
                count.get_result("7")

    def test_priorities_keep_their_order(self):
        ranks = [job_priority(each) for each in range(-100, 101)]
        self.assertEqual(ranks, sorted(ranks, reverse=True))
        self.assertEqual([ranks[at] for at in (0, 99, 100, 101, 200)], [10, 6, 5, 4, 1])

    def test_mistakes_in_settings_are_told(self):
        for options, told in [
            ({"max_retry": 3}, "unknown option 'max_retry'"),
            ({"queue": "mail"}, "queue_name="),
            ({"max_retries": -1}, "max_retries"),
        ]:
            with (
                override_settings(TASKS={"default": {**OURS, "OPTIONS": options}}),
                self.assertRaisesMessage(InvalidTaskBackend, told),
            ):
                count.enqueue()
        with override_settings(TASKS={"default": {**OURS, "OPTIONS": {"outbox": "main"}}}):
            (error,) = task_backends["default"].check()
        self.assertIn("no database 'main'", error.msg)


class Admin(TestCase):
    databases = ("default", "other")

    def setUp(self) -> None:
        self.user = User.objects.create(username="ann", is_staff=True)
        self.client.force_login(self.user)

    def allow(self, *names: str) -> None:
        self.user.user_permissions.add(*Permission.objects.filter(codename__in=names))

    def test_text_of_others_stays_text(self):
        self.allow("view_job")
        job = project.submit_sync(HOSTILE, HOSTILE, queue="odd")
        for address in ("", "?queue=odd", f"{job.id}/change/"):
            page = self.client.get(f"/admin/quorate/job/{address}").content.decode()
            self.assertIn("&lt;script&gt;alert(1)", page)
            self.assertNotIn("<script>alert(1)", page)

    def test_permissions_decide_who_sees_and_who_cancels(self):
        job = project.submit_sync("none", queue="odd")
        cancel = ("/admin/quorate/job/", {"action": "cancel", "job": [job.id]})
        self.assertEqual(self.client.get("/admin/quorate/job/").status_code, 403)
        self.allow("view_job")
        self.assertNotContains(self.client.get("/admin/quorate/job/"), "Cancel selected")
        self.assertEqual(self.client.post(*cancel).status_code, 403)
        self.assertEqual(job.status(), "pending")
        self.allow("change_job")
        self.assertContains(self.client.post(*cancel, follow=True), "1 cancelled.")
        self.assertEqual(job.status(), "cancelled")
        self.assertContains(
            self.client.post(*cancel, follow=True), f"Job {job.id} was not changed: "
        )

    def test_a_cluster_that_is_away_gives_a_message(self):
        self.allow("view_job")
        with away() as nodes:
            for address in ("", "1/change/"):
                page = self.client.get(f"/admin/quorate/job/{address}")
                self.assertContains(page, f"cannot reach {nodes}")
