"""Verify delivery by picking a few new outbox rows and searching Kafka for their records."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from confluent_kafka import KafkaException

from outbox_connectors import profile
from outbox_connectors.connector.wire_form import header_names, why_topics_unknown
from outbox_connectors.definition import Definition
from outbox_pipeline.errors import AccessDenied, OutboxError
from outbox_pipeline.ids.record_id import HeaderNames
from outbox_pipeline.servers.outbox_shape import IdKind
from outbox_pipeline.watch.proof import proof
from outbox_pipeline.watch.proof.arrivals import ArrivalReader
from outbox_pipeline.watch.proof.proof import ProofState
from outbox_pipeline.watch.sources.sample import (
    ArrivalProof,
    ConnectSample,
    KafkaSample,
    PostgresSample,
    Sample,
    Slot,
)

ANY_MAJOR = 14  # any PostgreSQL version will do: the header names are the same for all


class Prover:
    """Verifies that outbox rows arrive in Kafka, and exposes the latest result as `proof`.

    Only one thread may call `step`. Reading `proof` is safe from any thread.
    """

    def __init__(self, definition: Definition, reader: ArrivalReader) -> None:
        self._definition, self._reader = definition, reader
        self._rendered = profile.render(definition, debezium=profile.OLDEST, postgres_major=ANY_MAJOR)
        self._topics_known = not why_topics_unknown(self._rendered, definition)
        self._state = ProofState()
        self.proof: ArrivalProof | None = None

    def step(self, sample: Sample) -> None:
        """Search Kafka for recent outbox rows and update `proof`.

        Does nothing if the sample lacks PostgreSQL or Kafka data. Kafka errors are not raised, and the search
        is retried on the next call.
        """
        postgres, kafka = sample.postgres, sample.kafka
        if not isinstance(postgres, PostgresSample) or not isinstance(kafka, KafkaSample):
            return
        slot = next((one for one in postgres.slots if one.name == sample.names.slot), None)
        if proof.deleted_topics(self._state, kafka.ends):
            # librdkafka keeps fetching a deleted topic by its id, even after the topic was recreated.
            self._reader.reconnect()
        state = proof.watch_for(
            self._state,
            postgres,
            kafka,
            slot,
            at=sample.at,
            topic_of=self._definition.kafka.topic_of,
            exact=self._topics_known and (not sample.foreign or bool(sample.drift)),
        )
        refused = ""
        try:
            state = self._searched(state, sample, kafka, _settled(sample, slot))
        except AccessDenied as error:
            refused, state = f"{error.problem}; {error.remedy}", replace(state, pending=())
        except (OutboxError, KafkaException):
            self._reader.reconnect()
        self._state = state
        topics = {topic for topic, _ in kafka.ends}
        found = proof.summary(state, topics, readable=postgres.recent is not None)
        self.proof = replace(found, refused=refused)

    def _searched(
        self, state: ProofState, sample: Sample, kafka: KafkaSample, settled: int | None
    ) -> ProofState:
        """Search Kafka for the outbox rows that have not been found yet, and return the updated state.

        `settled` is the WAL position up to which Kafka has acknowledged every record. A row can be declared
        missing only if it was committed before that position.

        A record can reach Kafka before its row becomes visible in PostgreSQL, so the first search may start
        at too late an offset. Earlier offsets are therefore searched before a row is declared missing.
        """
        search = partial(self._reader.search, ends=kafka.ends, starts=kafka.starts, names=self._names(sample))
        searched = search(proof.wanted(state))
        concluded = proof.conclude(state, searched, settled, sample.at)
        earlier = search(proof.earlier_places(state, concluded))
        if not earlier.found:
            return concluded
        return proof.conclude(
            state, replace(searched, found=searched.found | earlier.found), settled, sample.at
        )

    def _names(self, sample: Sample) -> HeaderNames:
        """Return the names of the Kafka headers in which to look for a record's event id.

        The live connector may be configured differently from the definition, so the names from both are used.
        """
        live: Mapping[str, str] = {}
        if isinstance(sample.connect, ConnectSample) and sample.connect.config:
            live = sample.connect.config
        columns = self._definition.outbox.columns
        of_id = (columns.id if columns else "") or "id"
        there, ours = header_names(live, of_id), header_names(self._rendered, of_id)
        found = dict.fromkeys((*(("id",) if columns else ()), *ours, *there))
        recent = sample.postgres.recent if isinstance(sample.postgres, PostgresSample) else None
        return HeaderNames(id=tuple(found), id_kind=recent.id_kind if recent else IdKind.UUID)

    def close(self) -> None:
        """Close the connections."""
        self._reader.close()


def _settled(sample: Sample, slot: Slot | None) -> int | None:
    """Return the WAL position up to which Kafka has acknowledged every record, or None if unknown.

    The result is the lower of two positions: Kafka Connect's stored offset and the slot's confirmed
    position. The slot's position alone is not enough, because Debezium can advance the slot past a
    record that is still in flight. Connect stores an offset only after Kafka has acknowledged all
    earlier records (see the source code of Connect 4.3 and Debezium 3.7).
    """
    if slot is None or slot.confirmed_lsn is None or not isinstance(sample.connect, ConnectSample):
        return None
    stored = sample.connect.offset_lsn
    return None if stored is None else min(slot.confirmed_lsn, stored)
