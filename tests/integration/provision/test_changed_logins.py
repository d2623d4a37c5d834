"""`apply` proves that the connector can log in, and gets it running once a wrong login is corrected."""

from __future__ import annotations

import pytest

from outbox_connectors.errors import OutboxError
from support.harness import Pipeline
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]


def test_apply_fails_until_the_role_password_matches_the_connect_worker_password(
    own_pipeline: Pipeline,
) -> None:
    assert own_pipeline.run("apply").code == 0

    mistaken = own_pipeline.changed(postgres={"connector": {"role_password": "of another environment"}})
    for options in (["--no-wait"], []):  # the second run finds nothing to change
        answer = mistaken.run("apply", *options)
        assert (answer.code, answer.out) == (1, "")
        assert "set postgres.connector.role_password to the workers' password" in answer.err

    assert "proved" in own_pipeline.run("apply").out
    user = own_pipeline.site.definition.postgres.connector.user
    own_pipeline.site.connect(user, own_pipeline.site.database.server.environ["OUTBOX_CDC_PASSWORD"]).close()

    answer = mistaken.changed(connect={"managed_by": "external"}).run("apply")
    assert (answer.code, answer.out) == (1, "")
    assert "give the connector that password and restart it" in answer.err


def test_apply_repairs_a_connector_that_failed_on_wrong_kafka_credentials(own_pipeline: Pipeline) -> None:
    name = own_pipeline.site.definition.connect.connector
    # A connector's own topic for offsets is read with its own clients.
    corrected = own_pipeline.changed(connect={"config": {"offsets.storage.topic": f"{name}-offsets"}})
    wrong = {f"{client}.override.security.protocol": "SASL_PLAINTEXT" for client in ("producer", "admin")}
    corrected.changed(connect={"config": wrong}).run("apply", "--no-wait")
    with own_pipeline.client() as client:
        until(lambda: (status := client.status(name)) and status.failed, "its failure")
        with pytest.raises(OutboxError):
            client.offsets(name)

    answer = corrected.run("apply")
    assert "proved" in answer.out, answer.err
