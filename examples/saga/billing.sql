-- The saga's state, and the read model of the orders.
CREATE TABLE IF NOT EXISTS bill (
    order_id text PRIMARY KEY,
    state text NOT NULL DEFAULT 'open',
    due_at timestamptz NOT NULL,
    timer uuid NOT NULL
);
CREATE TABLE IF NOT EXISTS order_copy (id bigint PRIMARY KEY, version bigint NOT NULL, total integer, state text);
