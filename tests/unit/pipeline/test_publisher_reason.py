"""The reason that is stored with the publisher of an outbox."""

from outbox_pipeline.servers.state.publisher import Why, parse_why


def test_recorded_reason_for_using_relay_or_debezium_is_parsed_even_if_it_has_colons() -> None:
    assert parse_why("taken_over:a::int = 1") == (Why.TAKEN_OVER, "a::int = 1")


def test_an_unknown_recorded_reason_for_using_relay_or_debezium_is_kept_as_free_text() -> None:
    assert parse_why("anything else") == (Why.OTHER, "anything else")
