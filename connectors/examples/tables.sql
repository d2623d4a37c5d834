-- The objects that the two example connectors need in compose.yaml's database, shop. Run this as the superuser.

-- inventory.json captures an ordinary table.
CREATE TABLE inventory (sku text PRIMARY KEY, quantity integer NOT NULL);
INSERT INTO inventory VALUES ('chair', 4);
CREATE PUBLICATION inventory FOR TABLE inventory;
GRANT SELECT ON inventory TO shop_cdc;

-- event-router.json reads an outbox with Debezium's default columns.
CREATE TABLE outboxevent (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    aggregatetype text NOT NULL,
    aggregateid text NOT NULL,
    type text NOT NULL,
    payload jsonb
);
INSERT INTO outboxevent (aggregatetype, aggregateid, type, payload)
VALUES ('parcel', '42', 'ParcelShipped', '{"carrier": "post"}');

-- The connector writes to this table, so that its slot advances while the outbox is quiet.
CREATE TABLE outboxevent_heartbeat (id integer PRIMARY KEY, at timestamptz NOT NULL);
INSERT INTO outboxevent_heartbeat VALUES (1, now());

CREATE PUBLICATION shipping FOR TABLE outboxevent, outboxevent_heartbeat;
GRANT SELECT ON outboxevent TO shop_cdc;
GRANT SELECT, UPDATE ON outboxevent_heartbeat TO shop_cdc;
