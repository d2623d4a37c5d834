"""Add the trigger and the index for timers to the job table."""

from django.db import migrations

from outbox_pipeline.frameworks.django.tables import CreateTables


class Migration(migrations.Migration):
    """Adds what is missing."""

    dependencies = (("outbox_pipeline", "0003_format_4"),)
    operations = (CreateTables(),)
