"""The reason that is stored with the publisher of an outbox."""

from outbox_pipeline.servers.state.publisher import Why, parse_why


def test_stored_publisher_reason_may_contain_colons() -> None:
    assert parse_why("taken_over:a::int = 1") == (Why.TAKEN_OVER, "a::int = 1")


def test_an_unknown_publisher_reason_is_preserved_as_free_text() -> None:
    assert parse_why("anything else") == (Why.OTHER, "anything else")
