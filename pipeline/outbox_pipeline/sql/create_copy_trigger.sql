-- Add a row trigger that never fires: it turns off multi-inserts, so that rows written by COPY get distinct LSNs (Debezium dbz#1554). Takes a SHARE ROW EXCLUSIVE lock for a moment.
CREATE TRIGGER keep_copy_rows_apart BEFORE INSERT ON {table}
    FOR EACH ROW WHEN (false) EXECUTE FUNCTION pg_catalog.suppress_redundant_updates_trigger()
