-- Create the outbox that quarkus.json captures.
CREATE TABLE public.outboxevent (
  id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
  "timestamp" timestamp NOT NULL DEFAULT CURRENT_TIMESTAMP,
  aggregatetype varchar(255) NOT NULL,
  aggregateid varchar(255) NOT NULL,
  type varchar(255) NOT NULL,
  payload jsonb NOT NULL
);
ALTER TABLE public.outboxevent REPLICA IDENTITY FULL;
