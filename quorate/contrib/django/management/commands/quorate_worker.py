"""`manage.py quorate_worker`: runs the tasks of the project."""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from .....cli.options import common_options, use_key_file
from .....cli.processes import worker
from .....errors import QuorateError
from .....extend import UsageError
from ...options import BACKEND_VARIABLE
from ...reloading import run_reloaded


class Command(BaseCommand):
    help = "Runs the tasks of all installed applications, as `quorate worker` does."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--backend", help="the entry of TASKS whose cluster to use (default, or the only one)"
        )
        parser.add_argument(
            "--reload",
            action=argparse.BooleanOptionalAction,
            default=settings.DEBUG,
            help="restart when a Python file changes (on if DEBUG is)",
        )
        common_options(parser, ["--nodes", "--key-file"])
        worker.add_options(parser)

    def handle(self, **options: Any) -> None:
        if options["reload"]:
            run_reloaded(Path(getattr(settings, "BASE_DIR", "")))
            return
        if options["backend"]:
            os.environ[BACKEND_VARIABLE] = options["backend"]
        args = argparse.Namespace(**options, app="quorate.django:app")
        use_key_file(args)
        try:
            code = worker.run(args)
        except (UsageError, QuorateError, ValueError, OSError) as error:
            raise CommandError(str(error)) from error
        if code:
            raise SystemExit(code)
