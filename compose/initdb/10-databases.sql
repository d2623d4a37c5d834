-- Creates what must exist before `outboxctl apply`: two databases and the roles of their applications.
-- The image's entrypoint runs it once, when the data volume is empty.
\set app_password `cat /passwords/app/password`
SET log_min_error_statement = 'panic';

CREATE ROLE shop_app LOGIN PASSWORD :'app_password';
CREATE ROLE billing_app LOGIN PASSWORD :'app_password';

REVOKE ALL ON DATABASE shop FROM PUBLIC;
-- CREATE: the shop keeps its tables in a schema of its own.
GRANT CONNECT, CREATE ON DATABASE shop TO shop_app;

CREATE DATABASE billing OWNER billing_app;
REVOKE ALL ON DATABASE billing FROM PUBLIC;

-- The connector's role needs no other database, and no plug-in but pgoutput.
REVOKE CONNECT ON DATABASE postgres, template1 FROM PUBLIC;
SELECT 'ALTER SYSTEM SET output_plugin_libraries = pgoutput' FROM pg_settings WHERE name = 'output_plugin_libraries' \gexec
