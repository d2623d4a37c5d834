"""Create the outbox and the inbox."""

from django.db import migrations

from outbox_pipeline.frameworks.django.tables import CreateTables


class Migration(migrations.Migration):
    """Creates the tables configured in the OUTBOX setting."""

    initial = True
    operations = (CreateTables(),)
