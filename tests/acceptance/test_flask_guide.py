"""A reader who has only the Flask guide gets an invoice for each order."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import httpx
import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Column, Integer
from sqlalchemy.orm import registry

from fixtures.stack import Database, Stack
from outbox_pipeline import outbox
from outbox_pipeline.testing import MemoryOutbox
from support import pages
from support.example_services import ExampleService
from support.free_port import free_port
from support.waiting import PATIENCE_SECONDS, until

PAGE = "how-to/start/flask"


class Reader:
    """Follows the guide in a folder, with a free port, and with names that no other test uses."""

    def __init__(self, folder: Path, database: Database) -> None:
        self.folder = folder
        self.service = ExampleService(folder, database)
        self.port = free_port()
        text = pages.read(PAGE).replace("shop", database.name).replace('"billing"', f'"{database.name}"')
        self._text = text.replace("8000", str(self.port))

    def blocks(self, heading: str) -> list[pages.CodeBlock]:
        return pages.blocks(self._text.split(f"\n## {heading}\n")[1].split("\n## ")[0])

    def write_the_project(self) -> None:
        init, *_ = self.blocks("Start the servers")[0].commands()
        self.service.run(init.removesuffix(" --compose"))
        (self.folder / "app.py").write_text(self.blocks("Write an event")[0].text)
        (self.folder / "billing.py").write_text(self.blocks("Handle the event")[0].text)

        commands, upgrade = self.blocks("Create the tables")
        for command in commands.commands():
            self.service.run(command)
        (revision,) = self.folder.glob("migrations/versions/*_outbox_and_inbox.py")
        revision.write_text(revision.read_text().replace("def upgrade():\n    pass\n", upgrade.text))

    @contextmanager
    def serving(self, commands: list[str]) -> Iterator[None]:
        with ExitStack() as running:
            for command in commands:
                if command.endswith("&"):
                    running.enter_context(self.service.running(command.removesuffix("&")))
                else:
                    self.service.run(command)
            until(self._responds, "the web server")
            yield

    def curl(self, command: str) -> httpx.Response:
        """Make the request of a command `curl [--data FORM] URL`, since the tests do not require curl."""
        *options, url = command.removeprefix("curl ").split()
        if not options:
            return httpx.get(url, trust_env=False, timeout=PATIENCE_SECONDS)
        assert options[0] == "--data"
        return httpx.post(url, data=dict(parse_qsl(options[1])), trust_env=False, timeout=PATIENCE_SECONDS)

    def _responds(self) -> bool:
        try:
            return self.curl(f"curl http://localhost:{self.port}/invoices").is_success
        except httpx.TransportError:
            return False


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_following_the_flask_guide_creates_an_invoice_for_each_order(
    broker: Stack, database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = Reader(tmp_path, database)
    run = reader.service.run
    reader.write_the_project()

    start, requests, reports = reader.blocks("Run the service")
    place_order, list_invoices = requests.commands()
    with reader.serving(start.commands()):
        orders = [reader.curl(place_order).json() for _ in range(5)]
        until(lambda: len(reader.curl(list_invoices).json()) >= len(orders), "the invoices")
        assert "applied 5" in "".join(map(run, reports.commands()))
        assert sorted(reader.curl(list_invoices).json(), key=lambda invoice: invoice["order_id"]) == orders
    run("flask db check")  # autogenerate would not drop our tables

    addition, commands = reader.blocks("A development server on SQLite")
    with (tmp_path / "app.py").open("a") as file:
        file.write(addition.text)
    export, *start_on_sqlite = commands.commands()
    monkeypatch.setenv(*export.removeprefix("export ").split("="))
    with reader.serving(start_on_sqlite):
        assert reader.curl(place_order).json() == {"order_id": 1, "total": 42}
    with reader.serving([start_on_sqlite[-1].replace("--debug ", "")]):
        assert reader.curl(place_order).is_server_error


def test_commit_listeners_from_the_flask_guide_see_only_committed_objects() -> None:
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    db = SQLAlchemy(app)

    class Post:
        pass

    models = registry()
    models.map_imperatively(Post, db.Table("post", Column("id", Integer, primary_key=True)))
    indexed: list[Any] = []
    pages.example(PAGE, "Listeners of `before_commit`", db=db, update_search_index=indexed.append)

    def write_post() -> Post:
        db.session.add(post := Post())
        outbox.add(db.session, {}, event_type="Posted", aggregate_type="post", aggregate_id=1)
        return post

    with app.app_context(), MemoryOutbox():
        db.create_all()
        write_post()
        db.session.rollback()

        posts = {write_post()}
        with db.session.begin_nested():
            posts.add(write_post())
        assert indexed == []
        db.session.commit()
        assert set(indexed) == posts

        db.session.remove()
        db.engine.dispose()
