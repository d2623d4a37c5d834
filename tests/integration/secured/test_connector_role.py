"""What REPLICATION allows the connector's role, what prevents it, and what `doctor` says about it."""

from __future__ import annotations

import re
from contextlib import closing
from dataclasses import replace
from typing import Any

import psycopg
import pytest
from psycopg import pq

from fixtures.secured import SecuredShop, configured
from support import secured_page as page

TIGHT = page.block("The connector's role", "text")
OPEN = "hostssl all,replication all all scram-sha-256\n"
DECODE = "SELECT pg_create_logical_replication_slot('reader', 'test_decoding', temporary => true)"

pytestmark = pytest.mark.slow


def role_findings(shop: SecuredShop, role: str = "postgres") -> dict[str, Any]:
    report = replace(shop, role=role).attempt("--json doctor").document()
    assert report["unreachable"] == []
    return {found["code"]: found for found in report["findings"] if found["code"].startswith("role_")}


def test_doctor_has_no_findings_for_a_fully_restricted_connector_role(secured_shop: SecuredShop) -> None:
    assert TIGHT in (secured_shop.instance.data("postgres") / "pg_hba.conf").read_text()
    assert role_findings(secured_shop) == {}
    with pytest.raises(psycopg.Error, match="may not be used as an output plugin"):
        secured_shop.sql(DECODE, "shop_cdc")


@pytest.mark.usefixtures("open_billing")
def test_doctor_reports_permissive_pg_hba_rules_and_its_advice_fixes_them(secured_shop: SecuredShop) -> None:
    shop, logins = secured_shop, ({"database": "billing"}, {"replication": "true"})
    with configured(shop, "pg_hba.conf", OPEN):
        for login in logins:
            shop.connect("shop_cdc", **login).close()
        found = role_findings(shop)
    assert set(found) == {"role_open_login", "role_physical_replication", "role_other_databases"}
    [advised] = {re.findall("`(.+)`", finding["next_step"]["advice"])[0] for finding in found.values()}
    with configured(shop, "pg_hba.conf", f"{TIGHT.splitlines()[0]}\n{advised}\n{OPEN}"):
        assert role_findings(shop) == {}
        shop.connect("shop_cdc", replication="database").close()
        for login in logins:
            with pytest.raises(psycopg.OperationalError, match="rejects"):
                shop.connect("shop_cdc", **login)


@pytest.mark.usefixtures("open_billing")
def test_doctor_checks_connect_privileges_when_it_cannot_read_pg_hba(secured_shop: SecuredShop) -> None:
    [found] = role_findings(secured_shop, "shop_owner").values()
    assert "billing, postgres, template1) and decode their changes, unless pg_hba.conf" in found["cause"]
    assert found["severity"] == "ok"  # a note: the rules that this user cannot read do refuse the role
    secured_shop.sql("REVOKE CONNECT ON DATABASE billing, postgres, template1 FROM PUBLIC")
    try:
        assert role_findings(secured_shop, "shop_owner") == {}
    finally:
        secured_shop.sql("GRANT CONNECT ON DATABASE billing, postgres, template1 TO PUBLIC")


def test_doctor_lists_unneeded_privileges_of_the_connector_role(secured_shop: SecuredShop) -> None:
    rights = ("pg_monitor", "DELETE ON outbox", "SELECT (id) ON outbox_history", "CREATE ON SCHEMA public")
    secured_shop.sql(";".join(f"GRANT {right} TO shop_cdc" for right in rights))
    try:
        cause = role_findings(secured_shop)["role_other_rights"]["cause"]
    finally:
        secured_shop.sql(";".join(f"REVOKE {right} FROM shop_cdc" for right in rights))
    assert "membership in pg_monitor" in cause
    assert "privileges on public.outbox, public.outbox_history; CREATE on schema public" in cause


def test_doctor_warns_that_another_output_plugin_lets_the_connector_role_read_any_table(
    secured_shop: SecuredShop,
) -> None:
    shop, default = secured_shop, "output_plugin_libraries = 'pgoutput, test_decoding'\n"
    with configured(shop, "postgresql.auto.conf", default), shop.connect("shop_cdc") as conn:
        conn.execute(DECODE)
        shop.sql("CREATE TABLE salary AS SELECT 'confidential' AS amount")
        changes = conn.execute(
            "SELECT data FROM pg_logical_slot_get_changes('reader', NULL, NULL)"
        ).fetchall()
        assert "confidential" in str(changes)
        assert set(role_findings(shop)) == {"role_other_plugins"}


def test_the_replication_privilege_lets_the_connector_role_drop_any_slot(secured_shop: SecuredShop) -> None:
    secured_shop.sql("SELECT pg_create_physical_replication_slot('standby')")
    with secured_shop.connect("shop_cdc", replication="database") as conn:
        conn.execute("DROP_REPLICATION_SLOT standby")
    assert secured_shop.sql("SELECT 1 FROM pg_replication_slots WHERE slot_name = 'standby'") == []


def test_the_replication_privilege_lets_the_connector_role_back_up_other_databases(
    secured_shop: SecuredShop,
) -> None:
    secured_shop.sql("CREATE TABLE card AS SELECT 'only in billing' AS number", database="billing")
    with closing(secured_shop.connect("shop_cdc", replication="database")) as conn:
        conn.pgconn.nonblocking = 0
        answer = conn.pgconn.exec_(b"BASE_BACKUP (CHECKPOINT 'fast')")
        assert answer.status == pq.ExecStatus.COPY_OUT, answer.error_message
        assert any(
            b"only in billing" in part for part in iter(lambda: bytes(conn.pgconn.get_copy_data(0)[1]), b"")
        )
