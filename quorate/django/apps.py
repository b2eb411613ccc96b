"""The application config that Django finds for `"quorate.django"` in `INSTALLED_APPS`."""

from django.apps import AppConfig


class QuorateConfig(AppConfig):
    name = "quorate.contrib.django"  # Django finds the models, commands and templates there.
    label = "quorate"
    verbose_name = "Quorate"
    default_auto_field = "django.db.models.BigAutoField"
