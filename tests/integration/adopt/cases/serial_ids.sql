-- Create the outbox that serial_ids.json captures.
CREATE TABLE public.outbox (
  id serial PRIMARY KEY,
  aggregate_id uuid NOT NULL,
  aggregate_type varchar(255) NOT NULL,
  payload jsonb NOT NULL,
  event_type varchar(255) NOT NULL,
  "timestamp" timestamptz NOT NULL DEFAULT now()
);
