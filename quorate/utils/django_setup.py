"""Sets up the Django project that the environment names, as `manage.py` does for its commands."""

import os
from importlib import import_module
from importlib.util import find_spec


def set_up_django() -> None:
    """Calls `django.setup()`. This must precede the import of tasks, which may import models."""
    if os.environ.get("DJANGO_SETTINGS_MODULE") and find_spec("django") is not None:
        import_module("django").setup()
