"""Access to PostgreSQL for both sides: drivers, connections, SQL files, and changes to tables."""
