"""Failed events in the admin of the Django example, served by a real server."""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import httpx
import psycopg
import pytest

from fixtures.stack import Database
from outbox_consumers import Event
from outbox_consumers.failures.dead_letter import FailureHistory, row
from outbox_consumers.sql import PARKED_SUFFIX
from page_screenshots.browser import browser_tab
from support import example_services
from support.admin_browser import AdminBrowser
from support.free_port import free_port
from support.kept_sessions import query
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow

# Settings that differ from Django's defaults in what the admin reads and shows.
SETTINGS = """
OUTBOX = {"INBOX": "shop.seen"}
USE_TZ = False
USE_THOUSAND_SEPARATOR = True
DATABASES["default"]["ATOMIC_REQUESTS"] = True
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
"""
PREPARE = """
from django.contrib.auth.models import Permission, User
from django.core.management import call_command

call_command("migrate", verbosity=0)
call_command("makemigrations", "outbox_pipeline", check=True)
call_command("dumpdata", "outbox_pipeline")
for name, verbs in dict(all="view|retry|discard", reader="view", retrier="view|retry", blind="retry").items():
    user = User.objects.create_user(name, password="secret", is_staff=True)
    ours = Permission.objects.filter(content_type__app_label="outbox_pipeline")
    user.user_permissions.set(ours.filter(codename__regex=f"^({verbs})_"))
"""
COLUMNS = 'event_id, event_type, topic, partition, "offset", key, payload, headers, attempts, error'
VALUES = ", ".join(f"%({name})s" for name in re.findall(r"\w+", COLUMNS))
JOB = "shop.seen_job (consumer, state, priority, due_at, ended_at"
ROWS = {  # the table with its own columns, and their values
    "deadletter": ("shop.seen_dead_letter (consumer, first_failed_at, last_failed_at", "now(), now()"),
    "parkedevent": (JOB, "'later', 0, now() + '1 day', now()"),
    "deadjob": (JOB, "'dead', 0, now(), now()"),
}
DUE = "SELECT event_id FROM shop.seen_job WHERE state <> 'dead' AND due_at <= now()"
STORED = "SELECT event_id FROM shop.seen_job UNION ALL SELECT event_id FROM shop.seen_dead_letter"


@dataclass(frozen=True, slots=True)
class AdminSite:
    dsn: str
    address: str

    def add(self, model: str, *events: Event, consumer: str = "billing", error: str = "Boom") -> list[UUID]:
        target, values = ROWS[model]
        insert = " ".join(["INSERT INTO", f"{target}, {COLUMNS}) VALUES (%(consumer)s, {values}, {VALUES})"])
        name = consumer + PARKED_SUFFIX if model == "parkedevent" else consumer
        with psycopg.connect(self.dsn) as conn:
            rows = [row(name, event, FailureHistory(1), error, conn) for event in events]
            conn.cursor().executemany(insert.encode(), rows)
        return [event.id for event in events]

    def ids(self, statement: str) -> set[UUID]:
        return {event_id for (event_id,) in query(self.dsn, statement)}

    def empty(self) -> None:
        with psycopg.connect(self.dsn) as conn:
            conn.execute("TRUNCATE shop.seen_job, shop.seen_dead_letter, django_admin_log")

    @contextmanager
    def session(self, user: str) -> Iterator[httpx.Client]:
        base = f"{self.address}/admin/outbox_pipeline/"
        with httpx.Client(
            base_url=base, timeout=PATIENCE_SECONDS, trust_env=False, follow_redirects=True
        ) as client:
            login = f"{self.address}/admin/login/?next=/admin/"
            client.get(login)
            post(client, login, username=user, password="secret")
            yield client


def post(client: httpx.Client, url: str, **fields: Any) -> httpx.Response:
    return client.post(url, data={"csrfmiddlewaretoken": client.cookies["csrftoken"], **fields})


def placed(key: str = "", data: object = None) -> Event:
    return Event("Placed", data or {}, id=uuid4(), key=key)


def listed(page: httpx.Response) -> list[UUID]:
    assert page.status_code == 200
    return [UUID(text) for text in re.findall("<small>(.*?)</small>", page.text)]


def positions(page: httpx.Response) -> list[str]:
    return re.findall(r'/(-?\d+)/change/[^"]*"><?[^<]*<small>', page.text)


def is_up(address: str) -> bool:
    with suppress(httpx.TransportError):
        return httpx.get(f"{address}/invoices", trust_env=False, timeout=PATIENCE_SECONDS).is_success
    return False


@pytest.fixture
def admin_site(database: Database, tmp_path: Path) -> Iterator[AdminSite]:
    service, port = example_services.copy("django", tmp_path, database), free_port()
    with (service.folder / "config/settings.py").open("a") as settings:
        settings.write(SETTINGS)
    (service.folder / "prepare.py").write_text(PREPARE)
    with database.connect() as conn:
        conn.execute("CREATE SCHEMA shop")
    service.run("python manage.py shell -c 'import prepare'")
    with service.running(f"python manage.py runserver --noreload {port}"):
        site = AdminSite(database.conninfo, f"http://127.0.0.1:{port}")
        until(lambda: is_up(site.address))
        yield site


def check_filters(site: AdminSite, client: httpx.Client, model: str) -> None:
    first, second = site.add(model, placed("order-1"), placed("order-2"))
    (third,) = site.add(model, placed(str(first)), consumer="mail", error="Timeout: 50%\n  trace")
    expected: list[tuple[dict[str, str], list[UUID]]] = [
        ({}, [first, second, third]),
        ({"q": "order-2"}, [second]),
        ({"q": str(first)}, [first, third]),
        ({"q": f" {second}".upper()}, [second]),
        ({"consumer": "mail", "hours": "1"}, [third]),
        ({"error": "50%", "type": "Placed"}, [third]),
        ({"q": "order-2 ", "type": "placed"}, [second]),
        ({"q": str(second)[:8]}, [second]),
        ({"q": str(second)[:7]}, []),
        ({"type": "Paid"}, []),
        ({"q": "\0"}, []),
        ({"after": "9" * 30}, []),
    ]
    for filters, ids in expected:
        assert listed(client.get(f"{model}/", params=filters)) == ids, filters
    page = client.get(f"{model}/{positions(client.get(f'{model}/'))[2]}/change/").text
    assert f"id: {third}" in page
    assert "  trace" in page
    assert "no longer exists" in client.get(f"{model}/-7/change/").text


def check_actions(site: AdminSite, client: httpx.Client, model: str) -> None:
    first, second, third = site.add(model, placed("a"), placed("b"), placed("c"))
    url, places = f"{model}/", positions(client.get(f"{model}/"))
    for other in ROWS.keys() - {model}:
        post(client, f"{other}/", action="discard", confirmed=",".join(places))
    post(client, f"{url}?hours=x", action="retry", select_across="1")
    assert post(client, url, action="retry", _selected_action=places[0]).is_success
    assert site.ids(DUE) == {first}

    question = post(client, f"{url}?q=b", action="discard", select_across="1")
    (later,) = site.add(model, placed("b"))
    assert site.ids(STORED) == {first, second, third, later}
    answer = dict(re.findall(r'name="(confirmed|select_across)" value="(.*?)"', question.text))
    post(client, f"{url}?q=b", action="discard", **answer)
    assert site.ids(STORED) == {first, third, later}
    assert query(site.dsn, "SELECT object_repr, change_message FROM django_admin_log ORDER BY id") == [
        (f"Placed {first}", "retry for billing"),
        (f"Placed {second}", "discard for billing"),
    ]


def check_permissions(site: AdminSite, client: httpx.Client, model: str) -> None:
    ids = site.add(model, placed())
    (position,) = positions(client.get(f"{model}/"))
    refused = {"blind": ("retry", "discard"), "reader": ("retry", "discard"), "retrier": ("discard",)}
    for url in (f"{model}/", f"{model}/{position}/change/"):
        for user, actions in refused.items():
            with site.session(user) as theirs:
                page = theirs.get(url)
                assert page.status_code == (403 if user == "blind" else 200)
                for action in actions:
                    assert f'value="{action}"' not in page.text
                    assert post(theirs, url, action=action, confirmed=position).status_code == 403
        assert client.post(url, data={"action": "discard", "confirmed": position}).status_code == 403  # CSRF
    assert (site.ids(STORED), site.ids(DUE)) == (set(ids), set())


def test_failed_events_can_be_filtered_and_changed_in_the_django_admin_as_permitted(
    admin_site: AdminSite,
) -> None:
    with admin_site.session("all") as client:
        for model in ROWS:
            for check in (check_filters, check_actions, check_permissions):
                check(admin_site, client, model)
                admin_site.empty()

        admin_site.add("parkedevent", placed())
        (position,) = positions(client.get("parkedevent/"))
        with psycopg.connect(admin_site.dsn) as handler:
            handler.execute("SELECT FROM shop.seen_job FOR UPDATE")
            assert "is in use" in post(client, "parkedevent/", action="discard", confirmed=position).text
            handler.execute("DROP TABLE shop.seen_dead_letter")
        page = client.get("deadletter/").text
        assert "run manage.py migrate" in page
        assert "No dead letters" not in page


@pytest.mark.needs("chromium")
def test_django_admin_escapes_hostile_text_and_can_discard_rows_across_all_pages(
    admin_site: AdminSite,
) -> None:
    attack = '"></pre><img src=x onerror="window.attacked=true"><script>window.attacked=true</script>\u202e'
    shown = attack.replace("\u202e", "\\u202e")
    payload = attack.encode() + b"\xff\0" + b"x" * 500_000
    hostile = Event(attack, payload, id=uuid4(), key=attack, topic=attack, traceparent=attack)
    admin_site.add("deadletter", hostile, consumer=attack, error=f"{attack}\n{attack}")
    ordinary = admin_site.add("deadletter", *(placed(str(number)) for number in range(1200)))
    with browser_tab() as tab:
        admin = AdminBrowser(tab)
        tab.emulate(1280, "light")

        def assert_harmless() -> None:
            assert shown in admin.texts("#content")[0]
            assert tab.evaluate("window.attacked || document.querySelector('img[src=x]')") is None
            assert tab.evaluate("(page => page.scrollWidth <= page.clientWidth)(document.documentElement)")

        admin.log_in(f"{admin_site.address}/admin/", "all", "secret")
        admin.follow(".model-deadletter a")
        assert_harmless()
        admin.follow("#result_list tbody a")
        assert_harmless()
        assert admin.texts("#payload")[0].startswith(f"{shown}\\xff\\x00xxx")
        admin.follow("button[value=discard]")
        assert_harmless()
        admin.follow("button[value=discard]")
        assert admin.texts(".messagelist li") == ["1 dead letter discarded."]

        admin.fill("input[name=consumer]", "billing")
        admin.follow("#outbox-filter [type=submit]")
        admin.follow("a[rel=next]")
        assert admin.texts("#result_list small") == [str(event_id) for event_id in ordinary[100:200]]
        admin.click("#action-toggle")
        admin.click(".question a")
        admin.act("discard")
        assert admin.texts("#content h1") == ["Discard 1,200 dead letters?"]
        admin.follow("button[value=discard]")
    assert admin_site.ids(STORED) == set()


@pytest.mark.needs("chromium")
def test_the_second_of_two_overlapping_actions_reports_and_logs_nothing(admin_site: AdminSite) -> None:
    ids = admin_site.add("deadletter", *(placed(str(number)) for number in range(250)))
    waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with browser_tab() as tab, admin_site.session("retrier") as other, ThreadPoolExecutor(2) as threads:
        admin = AdminBrowser(tab)
        tab.emulate(1280, "light")
        admin.log_in(f"{admin_site.address}/admin/", "all", "secret")
        admin.follow(".model-deadletter a")
        admin.click("#action-toggle")
        assert admin.texts(".question a") == ["Select all 250"]
        admin.click(".question a")
        admin.act("discard")

        with psycopg.connect(admin_site.dsn) as conn:  # both requests find the events, and the retry is first
            conn.execute("LOCK django_admin_log IN SHARE MODE")
            retrying = threads.submit(post, other, "deadletter/", action="retry", select_across="1")
            until(lambda: len(query(admin_site.dsn, waiting)) == 1)
            discarding = threads.submit(admin.follow, "button[value=discard]")
            until(lambda: len(query(admin_site.dsn, waiting)) == 2)

        discarding.result()
        assert "250 dead letters will be retried now" in retrying.result().text
        assert [text.partition(",")[0] for text in admin.texts(".messagelist li")] == [
            "250 dead letters not discarded"
        ]

    assert admin_site.ids(DUE) == set(ids)
    logged = query(admin_site.dsn, "SELECT change_message, count(*) FROM django_admin_log GROUP BY 1")
    assert logged == [("retry for billing", 250)]


def test_an_action_leads_back_to_the_remaining_events_and_names_what_a_parked_one_waits_for(
    admin_site: AdminSite,
) -> None:
    ids = admin_site.add("deadletter", *(placed() for _ in range(102)))
    with admin_site.session("all") as client:
        (after,) = re.findall(r'after=([\d-]+)" rel="next"', client.get("deadletter/?type=Placed").text)
        last_page = f"deadletter/?type=Placed&after={after}"
        first, second = positions(client.get(last_page))
        answer = post(
            client,
            f"deadletter/{first}/change/?type=Placed&after={after}",
            action="retry",
            _selected_action=first,
        )
        assert (listed(answer), "1 of 101," in answer.text) == (ids[101:], True)
        answer = post(client, last_page, action="retry", _selected_action=second)
        assert (listed(answer), answer.url.query) == (ids[:100], b"type=Placed")

        admin_site.empty()
        head, _ = admin_site.add("parkedevent", placed("k"), placed("k"))
        places = positions(client.get("parkedevent/"))
        in_one_queue = (
            "UPDATE shop.seen_job SET queue = 'k', state = "
            "CASE event_id WHEN '%s' THEN state ELSE 'waiting' END"
        )
        query(admin_site.dsn, f"{in_one_queue % head} RETURNING 1")

        text = post(client, "parkedevent/", action="retry", _selected_action=places[1]).text
        assert (f"First retry or discard {head}" in text, "retried now" in text) == (True, False)
        assert (
            "2 parked events will be retried now"
            in post(client, "parkedevent/", action="retry", _selected_action=places).text
        )
