"""Give the inbox's journal a replica identity."""

from django.db import migrations

from outbox_pipeline.frameworks.django.tables import CreateTables


class Migration(migrations.Migration):
    """Adds what is missing."""

    dependencies = (("outbox_pipeline", "0004_timers"),)
    operations = (CreateTables(),)
