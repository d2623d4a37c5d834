"""Our tables in an application's own migrations: plain SQL, Alembic and Django. Neither is a dependency."""
