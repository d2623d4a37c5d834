"""Start both services, place two orders, pay one of them, and show what happens."""

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psycopg
from psycopg import sql

import billing
import orders

SERVICES = {"orders": "orders:app", "billing": "billing:saga"}
PROCESSES = (
    "-f orders.yaml relay",
    "-f billing.yaml relay",
    "consume orders:app billing:saga billing:read_model --log-level warning",
)
TRACE = "-f orders.yaml -f billing.yaml trace --inbox billing:saga --inbox orders:app --correlation"
CLOSED = "SELECT id, state FROM order_copy WHERE id = ANY(%s) AND state <> 'open' ORDER BY id"


def set_up() -> None:
    """Create what is missing of each service's database, tables and topics."""
    for service, application in SERVICES.items():
        database = f"saga_{service}"
        with (
            psycopg.connect(dbname="postgres", autocommit=True) as conn,
            suppress(psycopg.errors.DuplicateDatabase),
        ):
            conn.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(database)))
        with psycopg.connect(dbname=database) as conn:
            conn.execute(Path(f"{service}.sql").read_bytes())
        for line in f"-f {service}.yaml relay --init", f"inbox init {application}":
            subprocess.run(["outboxctl", *line.split()], check=True, stdout=subprocess.DEVNULL)


@contextmanager
def running(line: str) -> Iterator[None]:
    """Run a command of outboxctl during the block."""
    with subprocess.Popen(["outboxctl", *line.split()]) as process:
        try:
            yield
        finally:
            process.terminate()


def wait_until(condition: Callable[[], object]) -> None:
    """Wait for two minutes at most."""
    deadline = time.monotonic() + 120
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit("the services do not respond; see their messages above")
        time.sleep(0.1)


def main() -> None:
    """Run the example."""
    set_up()
    with ExitStack() as stack, psycopg.connect(billing.DSN, autocommit=True) as conn:
        for line in PROCESSES:
            stack.enter_context(running(line))

        (paid, _), (unpaid, chain) = orders.place(total=20), orders.place(total=30)
        wait_until(lambda: billing.state_of(paid))
        billing.receive_payment(paid)
        wait_until(lambda: conn.execute(CLOSED, ([paid, unpaid],)).rowcount == 2)

        for order_id, state in conn.execute(CLOSED, ([paid, unpaid],)):
            print(f"order {order_id} is {state}, according to the read model", flush=True)
        subprocess.run(["outboxctl", *TRACE.split(), str(chain)], check=True)


if __name__ == "__main__":
    main()
