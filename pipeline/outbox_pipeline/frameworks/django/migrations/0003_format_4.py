"""Update the tables to format 4. Each format has a migration, so that `migrate --check` notices it."""

from django.db import migrations

from outbox_pipeline.frameworks.django.tables import CreateTables


class Migration(migrations.Migration):
    """Adds the tables and columns that are missing."""

    dependencies = (("outbox_pipeline", "0002_failed_events"),)
    operations = (CreateTables(),)
