"""Strimzi's own model classes accept what `render --format strimzi` prints.

Only `make soak` runs this file: it downloads them with Maven and needs a JDK.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

from local_stack import java
from support.harness import run_outboxctl

ROOT = Path(__file__).parents[2]
PROGRAM = ROOT / "tests" / "programs" / "strimzi"
COPY = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"


def test_strimzi_accepts_the_rendered_resources_and_rejects_misspelled_ones(tmp_path: Path) -> None:
    options = ("-DincludeScope=runtime", f"-DoutputDirectory={tmp_path}")
    subprocess.run(["mvn", "--quiet", "--batch-mode", COPY, *options], cwd=PROGRAM, check=True)
    render = ("render", "--format", "strimzi", "--debezium", "3.7.0.Final", "--postgres", "18")
    text = run_outboxctl(["-f", str(ROOT / "examples" / "three-brokers.yaml"), *render], ()).out
    misspelt = text.replace("topicName", "topic").replace("tasksMax: 1", "tasksMax: '1'")
    command = [java.find()[0], "-cp", f"{tmp_path}/*", str(PROGRAM / "ReadResources.java")]
    said = subprocess.check_output(command, input=f"{text}---\n{misspelt}", text=True)
    kinds = ("KafkaTopic", "KafkaTopic", "KafkaConnector")
    assert said.splitlines() == [f"{kind} {word}" for word in ("valid", "invalid") for kind in kinds]
