"""Find Java and build the command lines of Kafka programs; they start faster from the second time on.

A JVM spends most of its start on loading classes. The first run of a service writes the classes it loaded to
an archive on a graceful exit; later runs map that file (measured for Kafka: 3.3 instead of
5.8 seconds of CPU). An archive that does not fit, because Java or a jar was changed, is ignored by the JVM.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import string
import subprocess
from collections.abc import Sequence
from pathlib import Path

from local_stack import tuning
from local_stack.errors import StackError
from local_stack.instance import Instance
from local_stack.programs import kafka_folder
from local_stack.releases import OLDER_KAFKA

MINIMUM = 17
# The serial collector starts faster and takes less memory than G1; a heap this small is collected quickly.
FLAGS = (
    "-XX:+UseSerialGC",
    "-Xshare:auto",
    "-Xss512k",
    "-XX:ReservedCodeCacheSize=96m",
    "-Djava.awt.headless=true",
)
# Kafka 4 fetches tokens and their keys only from the URLs in this system property.
OAUTH_URLS = "-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls"
FLAGS_VARIABLE = "OUTBOX_STACK_JAVA_FLAGS"  # more flags, as a shell would split them


def find() -> tuple[str, str]:
    """Find java in JAVA_HOME, otherwise on PATH; return its path and its version.

    Raises StackError if there is none or it is older than Java 17.
    """
    home = os.environ.get("JAVA_HOME", "")
    found = shutil.which("java", path=str(Path(home, "bin"))) if home else shutil.which("java")
    if found is None:
        place = f"in JAVA_HOME ({home})" if home else "on PATH"
        raise StackError(f"no java {place}", f"install a Java {MINIMUM} runtime or later, or set JAVA_HOME")
    done = subprocess.run([found, "-version"], capture_output=True, text=True, check=False)
    version = re.search(r'version "((\d+)[\w.]*)', done.stderr)
    if version is None:
        raise StackError(f"{found} -version prints no version", "set JAVA_HOME to a working Java")
    if int(version[2]) < MINIMUM:
        raise StackError(
            f"{found} is Java {version[2]}, Kafka needs {MINIMUM} or later", "set JAVA_HOME to a later one"
        )
    return found, version[1]


def server(
    instance: Instance, service: str, libraries: Path, main: str, *arguments: str, flags: Sequence[str] = ()
) -> list[str]:
    """Return the command line of a server, logging to standard output. `flags` are for the JVM."""
    program, version = find()
    archive = _archive(instance, libraries, service, version)
    return [
        program,
        *_flags(instance, "256m"),
        *flags,
        archive,
        "-cp",
        str(libraries / "*"),
        main,
        *arguments,
    ]


def tool(instance: Instance, libraries: Path, main: str, *arguments: str) -> list[str]:
    """Return the command line of one of Kafka's tools. It uses the broker's class archive, if that exists."""
    program, version = find()
    archives = [f"-XX:SharedArchiveFile={path}" for path in libraries.glob(f"kafka-{version}.jsa")]
    return [program, *_flags(instance, "128m"), *archives, "-cp", str(libraries / "*"), main, *arguments]


def environment() -> dict[str, str]:
    """Return the environment of a Java program: a copy of this one without CLASSPATH and OUTBOX_*.

    Whoever can create a connector can read the worker's OUTBOX_* variables, such as OUTBOX_PG_ADMIN.
    """
    return {
        name: value for name, value in os.environ.items() if not name.startswith(("CLASSPATH", "OUTBOX_"))
    }


def _flags(instance: Instance, heap: str) -> list[str]:
    runtime = instance.layout.runtime
    logging = f"-Dlog4j2.configurationFile={runtime / 'log4j2.properties'}"
    if instance.kafka in OLDER_KAFKA:
        logging = f"-Dlog4j.configuration={(runtime / 'log4j.properties').as_uri()}"
    more = shlex.split(os.environ.get(FLAGS_VARIABLE, ""))
    tuned = tuning.JAVA_FLAGS if tuning.is_for_tests() else ()
    return [*FLAGS, *tuned, f"-Xmx{heap}", logging, *more]


def _archive(instance: Instance, libraries: Path, service: str, version: str) -> str:
    """Return the flag that uses the class archive of a service or, when there is none, writes it on exit."""
    first = service.rstrip(string.digits)
    name = f"{first}-{version}.jsa"
    if (libraries / name).exists():
        return f"-XX:SharedArchiveFile={libraries / name}"
    if service != first:  # the first broker or worker writes the archive for all of them
        return "-Xshare:auto"
    draft = instance.folder / "run" / name
    draft.unlink(missing_ok=True)
    return f"-XX:ArchiveClassesAtExit={draft}"


def share_archive(instance: Instance, service: str) -> None:
    """Share the archive that a service wrote with all stacks; the service must have exited gracefully."""
    for draft in (instance.folder / "run").glob(f"{service}-*.jsa"):
        draft.replace(kafka_folder(instance) / draft.name)
