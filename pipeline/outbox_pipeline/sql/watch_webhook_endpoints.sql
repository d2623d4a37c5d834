-- Read the state and backlog of the webhook endpoints, from the view that outboxctl inbox init --webhooks creates.
SELECT name, state, waiting, dead, oldest_waiting_seconds, last_error FROM {webhook_status} ORDER BY name
