-- The tables of the service that owns the orders.
CREATE SEQUENCE IF NOT EXISTS order_version;
CREATE TABLE IF NOT EXISTS orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    total integer NOT NULL,
    state text NOT NULL DEFAULT 'open'
);
