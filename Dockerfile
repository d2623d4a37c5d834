# outboxctl and the examples. Two stages: what builds does not stay.
FROM python:3.13-slim AS build
WORKDIR /build
RUN python -m venv /tools && python -m venv --without-pip /opt/outbox
# Dependencies first: they change less often than the code and stay in the layer cache.
COPY pyproject.toml constraints-hashed.txt ./
COPY scripts scripts
RUN python scripts/supply_chain/dependencies.py rabbitmq webhooks > requirements.txt \
    && scripts/install-pinned /tools --group build \
    && PIP_PYTHON=/opt/outbox/bin/python scripts/install-pinned /tools --requirement requirements.txt
COPY README.md LICENSE ./
COPY docs docs
COPY connectors/outbox_connectors connectors/outbox_connectors
COPY pipeline/outbox_pipeline pipeline/outbox_pipeline
COPY consumers/outbox_consumers consumers/outbox_consumers
RUN /tools/bin/pip wheel --no-deps --no-build-isolation . \
    && /tools/bin/pip --python /opt/outbox/bin/python install --no-deps ./*.whl

# The examples, and the files that the services of compose.yaml read.
WORKDIR /app
COPY examples examples
COPY connectors/outbox.yaml connectors/
COPY compose/write_passwords.py ./
COPY compose/initdb compose/pg_hba.conf configuration/postgres/
COPY pipeline/observability/prometheus.yml pipeline/observability/alerts.yml configuration/prometheus/
COPY pipeline/observability/grafana/datasource.yml configuration/grafana/datasources/
COPY pipeline/observability/grafana/dashboards.yml pipeline/outbox_pipeline/watch/output/dashboard.json \
    configuration/grafana/dashboards/
# COPY keeps the modes of the clone, which depend on its owner's umask.
RUN chmod -R a+rX /app

FROM python:3.13-slim
# The volumes of compose.yaml take their owner from these folders.
RUN useradd --uid 10001 --user-group --no-create-home --home-dir /app outbox \
    && install --directory --owner outbox /passwords/postgres /passwords/cdc /passwords/watch /passwords/app \
        /configuration/postgres /configuration/prometheus /configuration/grafana
COPY --from=build /opt/outbox /opt/outbox
COPY --from=build /app /app
ENV PATH=/opt/outbox/bin:$PATH PYTHONUNBUFFERED=1 OUTBOX_FILE=/app/connectors/outbox.yaml
WORKDIR /app
# A number, so that an orchestrator can see that this is not root.
USER 10001
# Set OUTBOX_HEALTH_URL to /healthz of `watch --serve`, or /health of `consume --listen` and `relay --listen`.
# Without it nothing is checked: the other commands have no port.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s CMD test -z "$OUTBOX_HEALTH_URL" \
    || no_proxy='*' python -c 'import os, urllib.request; urllib.request.urlopen(os.environ["OUTBOX_HEALTH_URL"], timeout=4)'
CMD ["outboxctl", "--help"]
