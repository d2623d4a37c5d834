-- Create the table of webhook endpoints. It holds references to secrets, never the secrets. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {endpoint} (
    name text PRIMARY KEY,
    url text NOT NULL,
    events text[] NOT NULL,
    secret text NOT NULL CHECK (secret ~ '^[$].(env|file):'),
    previous_secret text CHECK (previous_secret ~ '^[$].(env|file):'),
    previous_until timestamptz,
    state text NOT NULL DEFAULT 'active' CHECK (state IN ('active', 'paused', 'suspended', 'gone')),
    failures integer NOT NULL DEFAULT 0,
    failing_since timestamptz,
    last_error text NOT NULL DEFAULT '',
    not_before timestamptz
) WITH (fillfactor = 50)
