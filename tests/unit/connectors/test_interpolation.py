"""`${NAME}` is ours, `${provider:...}` is Kafka's."""

from __future__ import annotations

import pytest

from outbox_connectors.definition_file.loading import interpolate
from outbox_connectors.errors import DefinitionError
from outbox_connectors.shared.text.masking import refers_to_provider

ENVIRON = {"HOST": "db", "EMPTY": "", "TRICKY": "${HOST} $${", "PORT": "5432"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("plain", "plain"),
        ("${HOST}", "db"),
        ("${HOST}:${PORT}", "db:5432"),
        ("${HOST:-other}", "db"),
        ("${NONE:-other}", "other"),
        ("${NONE:-}", ""),
        ("${EMPTY}", ""),
        ("${EMPTY:-other}", "other"),
        ("${NONE:-kafka:9092}", "kafka:9092"),
        ("${env:HOST}", "${env:HOST}"),
        ("${file:/run/secrets/x.properties:password}", "${file:/run/secrets/x.properties:password}"),
        ("$${HOST}", "${HOST}"),
        ("$$${HOST}", "$${HOST}"),
        ("$HOST $", "$HOST $"),
        ("${TRICKY}", "${HOST} $${"),
    ],
)
def test_environment_variables_are_interpolated_with_defaults_and_escapes(text: str, expected: str) -> None:
    assert interpolate(text, ENVIRON) == expected


def test_error_for_an_unset_environment_variable_in_outbox_yaml_names_the_variable() -> None:
    with pytest.raises(DefinitionError, match="variable NONE is not set"):
        interpolate("x ${NONE}", ENVIRON)


@pytest.mark.parametrize("text", ["${", "${}", "${1X}", "${A B}", "${HOST", "${:-x}"])
def test_malformed_environment_variable_syntax_in_outbox_yaml_is_rejected(text: str) -> None:
    with pytest.raises(DefinitionError, match="does not start a valid variable"):
        interpolate(text, ENVIRON)


@pytest.mark.parametrize(
    ("text", "refers"),
    [
        ("${env:X}", True),
        ("${file:/a:b}", True),
        ("secret", False),
        ("${env:X}tail", False),
        ("${X:-secret}", False),
        ("", False),
    ],
)
def test_config_provider_references_are_distinguished_from_other_values(text: str, refers: bool) -> None:
    assert refers_to_provider(text) is refers
