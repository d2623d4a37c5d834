-- Read the endpoints that subscribe to any of these event types, and keep them from being removed before their new jobs are committed.
SELECT name, events FROM {endpoint} WHERE state <> 'gone' AND events && %(types)s::text[] FOR KEY SHARE
