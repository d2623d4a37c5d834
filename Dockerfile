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
COPY connectors connectors
COPY pipeline pipeline
COPY consumers consumers
RUN /tools/bin/pip wheel --no-deps --no-build-isolation . \
    && /tools/bin/pip --python /opt/outbox/bin/python install --no-deps ./*.whl

FROM python:3.13-slim
# The volumes of compose.yaml take their owner from these folders.
RUN useradd --uid 10001 --user-group --no-create-home --home-dir /app outbox \
    && install --directory --owner outbox /passwords/postgres /passwords/cdc /passwords/watch /passwords/app
COPY --from=build /opt/outbox /opt/outbox
COPY examples /app/examples
COPY connectors/outbox.yaml /app/connectors/outbox.yaml
ENV PATH=/opt/outbox/bin:$PATH PYTHONUNBUFFERED=1 OUTBOX_FILE=/app/connectors/outbox.yaml
WORKDIR /app
# A number, so that an orchestrator can see that this is not root.
USER 10001
# Set OUTBOX_HEALTH_URL to /healthz of `watch --serve`, or /health of `consume --listen` and `relay --listen`.
# Without it nothing is checked: the other commands have no port.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s CMD test -z "$OUTBOX_HEALTH_URL" \
    || python -c 'import os, urllib.request; urllib.request.urlopen(os.environ["OUTBOX_HEALTH_URL"], timeout=4)'
CMD ["outboxctl", "--help"]
