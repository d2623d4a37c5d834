"""`outboxctl support-bundle` collects what it can, and never a secret."""

from __future__ import annotations

import json
from importlib.metadata import version
from pathlib import Path

import pytest

from support.harness import Pipeline, run_outboxctl

SECRET = "hunter2-in-the-bundle"


@pytest.mark.slow
def test_the_support_bundle_of_a_live_pipeline_is_complete_and_hides_secrets(own_pipeline: Pipeline) -> None:
    assert own_pipeline.run("apply", "--no-wait").code == 0
    name = own_pipeline.site.definition.connect.connector
    with own_pipeline.client() as client:
        client.put_config(name, {**(client.config(name) or {}), "database.sslpassword": SECRET})
    answer = own_pipeline.run("support-bundle")
    bundle = answer.document()
    assert (answer.code, [part for part in bundle if "error" in bundle[part]]) == (0, [])
    assert bundle["status"]["slot"]["name"] == bundle["definition"]["postgres"]["slot"]
    assert bundle["connector"]["name"] == name
    assert "database.sslpassword" in answer.out
    assert SECRET not in answer.out + answer.err


def test_the_support_bundle_masks_every_secret_in_the_pipeline_definition(tmp_path: Path) -> None:
    login = {"host": "db", "database": "shop", "user": "cdc", "password": "${env:X}", "role_password": SECRET}
    client = {"bootstrap.servers": "127.0.0.1:1", "security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN"}
    client |= {"sasl.username": "u", "sasl.password": SECRET, "ssl.key.pem": SECRET}
    document = {
        "pipeline": "shop",
        "postgres": {"admin": f"password = '{SECRET}'", "connector": login},
        "kafka": {"client": client},
        "connect": {"auth": {"bearer": SECRET}, "config": {"registry.url": f"https://u:{SECRET}@registry"}},
    }
    file = tmp_path / "outbox.yaml"
    file.write_text(json.dumps(document))
    definition = run_outboxctl(["-f", str(file), "support-bundle", "--offline"], (SECRET,)).document()[
        "definition"
    ]
    assert definition["kafka"]["client"] == client | {"sasl.password": "***", "ssl.key.pem": "***"}
    assert definition["postgres"]["connector"]["password"] == "${env:X}"


def test_the_support_bundle_includes_the_error_of_a_section_that_failed(tmp_path: Path) -> None:
    file = tmp_path / "outbox.yaml"
    file.write_text(f"postgres: {{admin: '{SECRET}")
    answer = run_outboxctl(["-f", str(file), "support-bundle"], (SECRET,))
    bundle = answer.document()
    assert (answer.code, bundle["versions"]["outbox-pipeline"]) == (0, version("outbox-pipeline"))
    assert str(file) in bundle["definition"]["error"]
    assert str(file) in bundle["status"]["error"]
