"""Verify the database's identity before a command publishes events or modifies Kafka or Kafka Connect."""

from __future__ import annotations

from outbox_pipeline.connect import source_database
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.relay import admission


def refuse_copy(pipeline: Pipeline, *, ask_connect: bool = True, deletes: bool = False) -> None:
    """Raise Refused if this is not the pipeline's database, for example if it is a copy. Changes nothing.

    A command that `deletes` shared objects is also refused if it is not known which of two databases with a
    relay is the copy. Raises Unreachable if `ask_connect` is set and Kafka Connect does not respond.
    """
    conn, definition = pipeline.conn, pipeline.definition
    client = pipeline.client if ask_connect and definition.has_kafka else None
    source_database.refuse_other_database(
        conn, definition, client, lambda text: pipeline.on_progress(f"warning: {text}")
    )
    admission.refuse_relay_elsewhere(conn, definition, anywhere=deletes)
