"""Declare the models of failed events, so that they get permissions. Nothing changes in the database."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """Three models without tables."""

    dependencies = (("outbox_pipeline", "0001_initial"),)
    operations = tuple(
        migrations.CreateModel(
            name,
            [("position", models.BigIntegerField(primary_key=True, serialize=False))],
            options={
                "managed": False,
                "base_manager_name": "objects",
                "default_permissions": ("view", "retry", "discard"),
            },
        )
        for name in ("DeadLetter", "ParkedEvent", "DeadJob")
    )
