-- Create the outbox that django.json captures.
CREATE TABLE public.crm_outboxrecord (
  id uuid PRIMARY KEY,
  topic varchar(255) NOT NULL,
  message_key varchar(255) NOT NULL,
  "timestamp" timestamptz NOT NULL,
  event_type varchar(255) NOT NULL,
  source varchar(255) NOT NULL,
  content_type varchar(255) NOT NULL,
  payload bytea NOT NULL
);
