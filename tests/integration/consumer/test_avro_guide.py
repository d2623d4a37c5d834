"""docs/how-to/write/avro.md, from the writer through the relay to a handler."""

from __future__ import annotations

from typing import Any

import psycopg
import yaml

from fixtures.relay import NewRelayed
from outbox_consumers import claim, inbox_script
from support import pages

PAGE = "how-to/write/avro"


def test_avro_guide_delivers_an_event_from_the_writer_to_the_consumer_once(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(**yaml.safe_load(pages.code(PAGE, "yaml")[0]))
    names: dict[str, Any] = {}
    for block in pages.code(PAGE, "python"):
        exec(block.replace("http://registry:8081", "mock://"), names)
    with relayed.connect() as conn:
        conn.execute("CREATE TABLE orders (id int, total bigint)")
        conn.execute(inbox_script().encode())
        names["place_order"](conn, 42, 99)
    assert names["registry"].get_subjects() == ["shop.OrderPlaced"]
    assert relayed.carry() == 1
    (message,) = relayed.read()
    assert (message.value() or b"")[0] == 0  # the magic byte of the wire format
    assert dict(message.headers() or ())["content-type"] == b"application/octet-stream"
    with psycopg.connect(relayed.site.database.conninfo) as conn:
        events = claim(conn, "billing", [message, message], record=names["avro"])
    assert [(event.type, event.aggregate_id, event.data) for event in events] == [
        ("OrderPlaced", "42", {"total": 99})
    ]
