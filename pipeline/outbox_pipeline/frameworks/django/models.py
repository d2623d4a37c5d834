"""Models without tables, which provide permissions and admin pages for failed events.

The events themselves are read and changed in `failed_events.py`.
"""

from __future__ import annotations

from typing import ClassVar

from django.db import models


class NoRows(models.Manager["FailedEvent"]):
    """Returns no rows, so that commands such as `dumpdata` do not query a table that does not exist."""

    def get_queryset(self) -> models.QuerySet[FailedEvent]:
        return super().get_queryset().none()


class FailedEvent(models.Model):
    """Base class for dead letters, parked events and dead jobs."""

    position = models.BigIntegerField(primary_key=True)

    objects: ClassVar[NoRows] = NoRows()

    class Meta:
        abstract = True
        managed = False
        base_manager_name = "objects"  # which `dumpdata --all` uses
        default_permissions = ("view", "retry", "discard")


class DeadLetter(FailedEvent):
    """An event that a Consumer no longer retries."""


class ParkedEvent(FailedEvent):
    """An event that a Consumer has stored to retry later, or a later event with the same key."""


class DeadJob(FailedEvent):
    """A job that a DurableInbox no longer retries."""
