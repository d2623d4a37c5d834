"""`doctor` reports passwords and tokens that go to another host unprotected."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli


@pytest.mark.parametrize(
    ("host", "auth", "reported"),
    [
        ("far.example", {"user": "u", "password": "p"}, {"no_tls", "plain_http_login"}),
        ("far.example", {"bearer": "t"}, {"no_tls", "plain_http_login"}),
        ("far.example", {}, {"no_tls"}),
        ("localhost", {"bearer": "t"}, set()),
    ],
)
def test_doctor_reports_credentials_sent_unencrypted_to_a_remote_host(
    broker: Stack,
    new_site: NewSite,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    host: str,
    auth: dict[str, str],
    reported: set[str],
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")  # with this and hostaddr no name is looked up
    admin = broker.conninfo(host=host, hostaddr="127.0.0.1")
    site = new_site(broker, postgres={"admin": admin}, connect={"url": f"http://{host}:1", "auth": auth})
    path = tmp_path / "outbox.yaml"
    path.write_text(json.dumps(site.document))
    cli.run(["-f", str(path), "--json", "doctor"], Interruption())
    codes = {finding["code"] for finding in json.loads(capsys.readouterr().out)["findings"]}
    assert codes & {"no_tls", "plain_http_login"} == reported
