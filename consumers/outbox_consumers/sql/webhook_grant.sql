-- Allow a role to manage endpoints, and to publish and deliver webhooks.
GRANT SELECT, INSERT, UPDATE, DELETE ON {endpoint}, {attempt}, {status} TO {role}
