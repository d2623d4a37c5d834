"""A file or a name that cannot be used gets a step."""

from __future__ import annotations

from pathlib import Path

import pytest

from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import DefinitionError
from support.harness import run_outboxctl

FILES = {
    "register.sh": 'curl -X POST $URL/connectors -d \'{"name": "a"}\'\n',
    "main.tf": 'resource "aws_mskconnect_connector" "a" {\n  "connector.class" = "Postgres"\n}\n',
    "create.sql": "CREATE SOURCE CONNECTOR a WITH ('connector.class' = 'Postgres');\n",
    "application.properties": "debezium.source.connector.class=Postgres\n",
}


@pytest.mark.parametrize("name", FILES)
def test_a_connector_in_another_form_gets_the_forms_that_are_read(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text(FILES[name], "utf-8")
    answer = run_outboxctl(["connectors", "validate", "--file", str(tmp_path / name)], ())
    assert (answer.code, "as JSON, as a .properties file" in answer.err) == (2, True)


def test_a_publication_with_capitals_is_rejected() -> None:
    login = "{host: h, database: d, user: u, password: '${env:P}'}"
    document = f"pipeline: shop\npostgres: {{publication: %s, connector: {login}}}\n"
    with pytest.raises(DefinitionError, match="use lower case"):
        loads(document % "ShopOutbox", source="outbox.yaml", environ={})
