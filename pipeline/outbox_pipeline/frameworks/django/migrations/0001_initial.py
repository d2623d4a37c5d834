"""Create the outbox and the inbox."""

from django.db import migrations

from outbox_pipeline.frameworks.django.tables import CreateTables


class Migration(migrations.Migration):
    """The tables that the setting OUTBOX asks for."""

    initial = True
    operations = (CreateTables(),)
