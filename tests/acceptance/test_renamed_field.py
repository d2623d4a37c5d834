"""A bad deployment of the Django example: `check` warns, the admin and Sentry show it, and a fix mends it.

With OUTBOX_TEST_SCREENSHOTS=docs/images, this takes the picture of the guide.
"""

from __future__ import annotations

import gzip
import json
import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import httpx
import pytest
from psycopg.conninfo import conninfo_to_dict

from fixtures.stack import Database, Stack
from page_screenshots.browser import browser_tab
from support import example_services, pages
from support.admin_browser import AdminBrowser
from support.example_services import ExampleService
from support.free_port import free_port
from support.kept_sessions import query
from support.waiting import PATIENCE_SECONDS, until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("chromium"),
]

CONSUME = "python manage.py consume"
SETTINGS = """
DATABASES["default"] |= {login}
os.environ.update(PGPORT="1", PGUSER="nobody", PGPASSWORD="wrong", DJANGO_SUPERUSER_PASSWORD="secret")

import sentry_sdk

sentry_sdk.init({sentry_dsn!r}, auto_enabling_integrations=False)
"""
UPCAST = """
@billing.upcast(OrderPlaced, from_version=1)
def rename_total(data):
    return {"order_id": data["order_id"], "amount": data["total"]}
"""


@contextmanager
def sentry_server(events: list[Any]) -> Iterator[str]:
    """Receive what the SDK sends, and yield the DSN."""

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            envelope = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
            events.extend(item for item in map(json.loads, envelope.splitlines()) if "exception" in item)
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://key@127.0.0.1:{server.server_port}/1"
        finally:
            server.shutdown()
            thread.join()


def append(path: Path, text: str) -> None:
    path.write_text(f"{path.read_text()}\n{text}\n")


def replace(path: Path, old: str, new: str) -> None:
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def commands_of(page: str) -> list[str]:
    blocks = pages.blocks(pages.read(page))
    (block,) = (block for block in blocks if block.mark.endswith(Path(__file__).name))
    return block.commands()


def configure(service: ExampleService, sentry_dsn: str) -> None:
    """Let only DATABASES lead to the server, and add Sentry as its guide says."""
    login = {key.upper(): value for key, value in conninfo_to_dict(service.database.conninfo).items()}
    login["NAME"] = login.pop("DBNAME")
    append(service.folder / "config/settings.py", SETTINGS.format(login=login, sentry_dsn=sentry_dsn))
    (recipe,) = (
        block for block in pages.code("how-to/consume/middleware", "python") if "sentry_sdk" in block
    )
    append(service.folder / "orders/billing.py", recipe.replace("@app.", "@billing."))


def check(service: ExampleService, exit_code: int) -> str:
    (command,) = commands_of("how-to/consume/django-admin")
    done = subprocess.run(
        command.split(), cwd=service.folder, env=service.environ, capture_output=True, text=True, check=False
    )
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done.stdout


def answers(client: httpx.Client) -> bool:
    with suppress(httpx.TransportError):
        return client.get("/invoices").is_success
    return False


@contextmanager
def open_shop(service: ExampleService) -> Iterator[httpx.Client]:
    """Run the web server and the relay, but no consumer."""
    port = free_port()
    init, relay, _ = commands_of("how-to/start/django")
    service.run("python manage.py migrate")
    service.run("python manage.py createsuperuser --no-input --username ada --email ada@example.com")
    service.run(init)
    with (
        service.running(relay.removesuffix("&")),
        service.running(f"python manage.py runserver --noreload {port}"),
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE_SECONDS, trust_env=False) as shop,
    ):
        until(lambda: answers(shop))
        yield shop


def take_picture(admin: AdminBrowser, generated_name: str, folder: Path) -> None:
    admin.fill("select[name=action]", "retry")
    admin.tab.evaluate(
        "for (const cell of document.querySelectorAll('td.outbox-text'))"
        f" cell.innerText = cell.innerText.replaceAll('{generated_name}', 'ticketshop')"
    )
    (folder / "django-admin.png").write_bytes(admin.tab.screenshot())


def place_orders(shop: httpx.Client, database: Database) -> list[tuple[int, str]]:
    totals = [f"{number}9.90" for number in range(1, 6)]
    orders = [(shop.post("/orders", data={"total": total}).json()["id"], total) for total in totals]
    until(lambda: query(database.conninfo, "SELECT FROM outbox") == [])
    return orders


def rename_field(service: ExampleService) -> None:
    """Make the bad release. The web server goes on with the old code."""
    replace(service.folder / "orders/events.py", "total: Decimal", "amount: Decimal")
    replace(service.folder / "orders/billing.py", "event.data.total", "event.data.amount")


def invoices_of(shop: httpx.Client) -> list[tuple[int, str]]:
    return sorted((invoice["order_id"], invoice["total"]) for invoice in shop.get("/invoices").json())


@pytest.mark.timeout(900)
def test_events_with_a_renamed_field_are_parked_and_reported_until_the_fix_is_deployed(
    broker: Stack, database: Database, tmp_path: Path
) -> None:
    service = example_services.copy("django", tmp_path, database)
    reported: list[Any] = []
    with ExitStack() as stack:
        configure(service, stack.enter_context(sentry_server(reported)))
        shop = stack.enter_context(open_shop(service))
        orders = place_orders(shop, database)

        rename_field(service)
        assert "5 of 5 OrderPlaced would be parked" in check(service, exit_code=5)
        with service.running(CONSUME):
            until(lambda: len(query(database.conninfo, "SELECT FROM inbox_job")) == 5 <= len(reported))

        admin = AdminBrowser(stack.enter_context(browser_tab()))
        admin.log_in(str(shop.base_url.join("/admin/")), "ada", "secret")
        admin.follow(".model-parkedevent a")
        assert set(admin.texts("#result_list small")) == {event["tags"]["event_id"] for event in reported}

        append(service.folder / "orders/billing.py", UPCAST)
        check(service, exit_code=0)
        with service.running(CONSUME):
            until(lambda: invoices_of(shop) == orders)


@pytest.mark.timeout(900)
def test_dead_letters_caused_by_a_renamed_field_can_be_retried_in_the_django_admin(
    broker: Stack, database: Database, tmp_path: Path
) -> None:
    service = example_services.copy("django", tmp_path, database)
    reported: list[Any] = []
    with ExitStack() as stack:
        configure(service, stack.enter_context(sentry_server(reported)))
        shop = stack.enter_context(open_shop(service))
        orders = place_orders(shop, database)

        rename_field(service)
        replace(
            service.folder / "orders/billing.py",
            "handler(OrderPlaced)",
            'handler(OrderPlaced, on_failure="dead_letter")',
        )
        output = check(service, exit_code=5)
        assert "5 of 5 OrderPlaced would become dead letters" in output
        assert "$.amount" in output

        with service.running(CONSUME):
            until(lambda: len(query(database.conninfo, "SELECT FROM inbox_dead_letter")) == 5)
            until(lambda: len(reported) >= 5)
        ids = sorted(event["tags"]["event_id"] for event in reported)
        for event in reported:
            error = event["exception"]["values"][-1]
            assert "$.amount" in error["value"]
            assert error["stacktrace"]["frames"]
        listed = service.run(commands_of("how-to/start/django")[-1])
        assert [event_id for event_id in ids if event_id not in listed] == []

        admin = AdminBrowser(stack.enter_context(browser_tab()))
        admin.tab.emulate(1440, "light")
        admin.log_in(str(shop.base_url.join("/admin/")), "ada", "secret")
        admin.follow(".model-deadletter a")
        assert sorted(admin.texts("#result_list small")) == ids
        admin.follow("#result_list tbody a")
        assert json.loads(admin.texts("#payload")[0])["total"] in dict(orders).values()
        assert "Traceback" in admin.texts("#traceback")[0]
        assert "$.amount" in admin.texts("#traceback")[0]

        append(service.folder / "orders/billing.py", UPCAST)
        assert "5 dead letters would now pass" in check(service, exit_code=0)
        with service.running(CONSUME):
            admin.follow(".breadcrumbs a:last-child")
            admin.click("#action-toggle")
            if folder := os.environ.get("OUTBOX_TEST_SCREENSHOTS"):
                take_picture(admin, database.name, Path(folder))
            admin.act("retry")
            assert admin.texts(".messagelist li") == ["5 dead letters will be retried now."]
            until(lambda: query(database.conninfo, "SELECT FROM inbox_job") == [])
        assert invoices_of(shop) == orders
    assert query(database.conninfo, "SELECT FROM inbox_dead_letter") == []
    assert len(reported) == 5
