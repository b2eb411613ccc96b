"""The Django application config of `quorate.django`."""

from __future__ import annotations

from django.apps import AppConfig


class QuorateConfig(AppConfig):
    name = "quorate.django"
    label = "quorate"
    verbose_name = "Quorate"
    default_auto_field = "django.db.models.BigAutoField"
