"""The consumer loop: fetch records, handle them in a transaction, save positions and retry failures.

`loop` polls Kafka, `schedule` chooses the next event, and `dispatcher` starts its attempt and acts on the
outcome. `group_member` follows the group's assignments, and `progress` tracks and saves the position in each
assigned partition.

A consumer has these threads:

- The thread that calls `run` polls Kafka, handles failures and saves positions. With `concurrency=1` it also
  calls synchronous handlers. It owns the Kafka clients and the consumer's own connection to PostgreSQL.
  `run_async` and `running` start a new thread for this work (see `embedded`).
- `outbox handler N` calls synchronous handlers, and `outbox tasks` (or the application's event loop) runs
  asynchronous ones. A handler holds a connection from its first statement until its commit.
- `outbox watchdog` enforces the handlers' time limit, and detects stalls and dead connections.
- `outbox maintenance` removes expired ids about once an hour, using separate connections.
- `http` serves health checks and metrics if `listen` is set.

A worker for jobs also has the thread `outbox lease`, which renews its lease. With `--workers`, every process
has all these threads, and a supervisor restarts a process that exits.
"""
