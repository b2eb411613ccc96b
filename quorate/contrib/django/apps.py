"""The application `quorate.django` of a project."""

from __future__ import annotations

from django.apps import AppConfig


class QuorateConfig(AppConfig):
    name = "quorate.django"
    label = "quorate"
    verbose_name = "Quorate"
    default_auto_field = "django.db.models.BigAutoField"
