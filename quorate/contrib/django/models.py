"""An unmanaged `Job` model, which the admin and permissions need. Jobs have no database table."""

from django.db import models


class Job(models.Model):
    """A job of the cluster."""

    id = models.BigIntegerField(primary_key=True)

    class Meta:
        app_label = "quorate"
        managed = False
        default_permissions = ("view", "change")
        verbose_name = "job"
        verbose_name_plural = "jobs"

    def __str__(self) -> str:
        return f"job {self.id}"
