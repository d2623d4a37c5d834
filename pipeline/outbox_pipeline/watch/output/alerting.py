"""Generate a pipeline's Prometheus alert rules and the Grafana dashboard."""

from __future__ import annotations

from importlib import resources
from string import Template

from outbox_connectors.definition import Definition

OWN = "alerts.yml"
POSTGRES_EXPORTER = "alerts_postgres_exporter.yml"


def rules(definition: Definition, file: str = OWN) -> str:
    """Render a pipeline's Prometheus alert rules as YAML."""
    text = resources.files(__package__).joinpath(file).read_text("utf-8")
    first, *others = (_filled(text, one) for one in ((definition,) if file == OWN else definition.shards))
    return first + "".join(other.partition("\ngroups:\n")[2] for other in others)


def dashboard() -> str:
    """Return the Grafana dashboard as JSON. It has a menu for choosing the pipeline."""
    return resources.files(__package__).joinpath("dashboard.json").read_text("utf-8")


def _filled(text: str, definition: Definition) -> str:
    return Template(text).substitute(
        pipeline=definition.pipeline,
        slot=definition.postgres.slot,
        warn_seconds=f"{definition.watch.warn_left.total_seconds():.0f}",
        critical_seconds=f"{definition.watch.critical_left.total_seconds():.0f}",
    )
