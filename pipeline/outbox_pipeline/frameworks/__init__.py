"""Create our tables in an application's migrations, with plain SQL, Alembic or Django (both optional)."""
