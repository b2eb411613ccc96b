"""The application config that Django finds for `"quorate.django"` in `INSTALLED_APPS`."""

from django import VERSION
from django.apps import AppConfig
from django.core.exceptions import ImproperlyConfigured

if VERSION < (6, 0):
    raise ImproperlyConfigured("Quorate needs Django 6.0 or later. Run: pip install -U django")


class QuorateConfig(AppConfig):
    name = "quorate.contrib.django"  # Django finds the models, commands and templates there.
    label = "quorate"
    verbose_name = "Quorate"
    default_auto_field = "django.db.models.BigAutoField"
