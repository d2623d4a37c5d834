"""Several definition files: which are read, and which are rejected while the others work."""

from __future__ import annotations

from pathlib import Path

import pytest

from outbox_connectors.definition_file.loading import load_all

TEXT = """\
pipeline: {name}
postgres: {{slot: {slot}, connector: {{host: {host}, database: d, user: u, password: "${{env:P}}"}}}}
kafka: {{client: {{bootstrap.servers: k}}}}
connect: {{connector: {connector}}}
"""


def write(file: Path, **other: str) -> None:
    own = file.stem
    file.write_text(TEXT.format_map({"name": own, "slot": own, "connector": own, "host": "db", **other}))


def test_loading_a_folder_reads_its_non_hidden_yaml_files(tmp_path: Path) -> None:
    for name in ("b.yml", "a.yaml", "c.yaml", ".d.yaml", "e.md"):
        write(tmp_path / name)
    found = load_all([tmp_path / "c.yaml", tmp_path], {})
    assert [one.pipeline for one in found.definitions] == ["c", "a", "b"]
    assert found.rejected == {}


@pytest.mark.parametrize(
    ("key", "kind"), [("name", "pipeline"), ("slot", "slot"), ("connector", "connector")]
)
def test_a_definition_with_a_duplicate_pipeline_slot_or_connector_name_is_rejected(
    tmp_path: Path, key: str, kind: str
) -> None:
    write(tmp_path / "a.yaml")
    write(tmp_path / "b.yaml", **{key: "a"})
    found = load_all([tmp_path], {})
    assert [one.source for one in found.definitions] == [f"{tmp_path}/a.yaml"]
    assert found.rejected[f"{tmp_path}/b.yaml"].problem == f"{kind} a is also defined in {tmp_path}/a.yaml"


def test_two_pipelines_may_use_the_same_slot_name_on_different_postgres_servers(tmp_path: Path) -> None:
    write(tmp_path / "a.yaml")
    write(tmp_path / "b.yaml", slot="a", host="other")
    assert load_all([tmp_path], {}).rejected == {}


def test_an_unreadable_definition_does_not_prevent_loading_the_others(tmp_path: Path) -> None:
    write(tmp_path / "good.yaml")
    (tmp_path / "broken.yaml").write_text("{")
    (tmp_path / "empty").mkdir()
    found = load_all([tmp_path, tmp_path / "empty", tmp_path / "absent"], {})
    assert [one.pipeline for one in found.definitions] == ["good"]
    assert {Path(file).name for file in found.rejected} == {"broken.yaml", "empty", "absent"}
