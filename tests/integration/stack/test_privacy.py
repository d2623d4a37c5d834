"""Other users of the machine cannot read a stack, and connectors can read no password but their own."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest
import requests

from fixtures.stack import Stack
from local_stack import connect, java
from local_stack.accounts import server_account
from local_stack.instance import load
from local_stack.layout import Layout
from support.waiting import PATIENCE_SECONDS


def resolves(stack: Stack, reference: str, password: str) -> bool:
    """Make the worker take a reference for a number. Its error quotes the value, or since 4.4 mentions it."""
    config = {"connector.class": connect.PLUGIN, "name": "reveal", "tasks.max": reference}
    url = f"{stack.connect_url}/connector-plugins/{connect.PLUGIN}/config/validate"
    answer = requests.put(url, json=config, timeout=PATIENCE_SECONDS).text
    return password in answer or "the value resolved from the config provider" in answer


def test_a_connector_can_read_only_its_own_password(stack: Stack) -> None:
    instance = load(Layout(), stack.name)
    passwords = instance.passwords()
    revealed = {
        name
        for file in instance.folder.glob("*.properties")
        for name, password in passwords.items()
        if resolves(stack, f"${{file:{file}:{name}}}", password)
    }
    assert revealed == {"cdc"}


def test_local_kafka_connect_does_not_inherit_the_postgres_admin_login_variable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("OUTBOX_PG_ADMIN", "user=postgres password=secret")
    assert "OUTBOX_PG_ADMIN" not in list(java.environment())


def test_other_os_users_cannot_access_the_stack_directory(postgres: Stack) -> None:
    assert stat.S_IMODE(Layout().stacks.stat().st_mode) == (0o700 if server_account() is None else 0o710)


def test_permissions_of_an_existing_stack_directory_are_tightened(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    layout.stacks.mkdir(mode=0o755)
    layout.postgres_base(None)
    assert stat.S_IMODE(layout.stacks.stat().st_mode) == 0o700
