"""`manage.py quorate_worker`: runs the tasks of the project."""

import argparse
import os
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from .....errors import QuorateError
from .....extend import UsageError, add_worker_options, run_worker
from ...options import BACKEND_VARIABLE
from ...reloading import run_reloaded


class Command(BaseCommand):
    help = "Runs the tasks of all installed applications, as `quorate worker` does."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--backend",
            help=(
                "the backend in Django's TASKS setting whose cluster the worker connects to "
                "(default: `default`, or the only one)"
            ),
        )
        parser.add_argument(
            "--reload",
            action=argparse.BooleanOptionalAction,
            default=settings.DEBUG,
            help=(
                "restart the worker when a Python file changes (default: on if Django's DEBUG is "
                "on)"
            ),
        )
        add_worker_options(parser)

    def handle(self, **options: Any) -> None:
        if options["reload"]:
            run_reloaded(Path(getattr(settings, "BASE_DIR", "")), options["grace_seconds"])
            return
        if options["backend"]:
            os.environ[BACKEND_VARIABLE] = options["backend"]
        try:
            code = run_worker("quorate.django:app", options)
        except (UsageError, QuorateError, ValueError, OSError) as error:
            raise CommandError(str(error)) from error
        if code:
            raise SystemExit(code)
