"""Create the outbox and inbox tables in an application's migrations, using SQL, Alembic or Django."""
