# `make` or `make help` lists the targets with the text after `##`.
.DEFAULT_GOAL := help
STACK ?= local

.PHONY: help install demo example docs reference check test test-slow test-matrix test-upstream lint bench compose-test soak alerts lock pin-images dist image sbom clean

help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "  %-14s %s\n", $$1, $$2}'

install: .venv/installed ## create .venv with pinned versions and outboxctl

.venv/installed: pyproject.toml constraints-hashed.txt scripts/install
	@scripts/install

demo: install ## 10,000 orders through the whole pipeline, processes killed meanwhile, event ids compared (STACK=local|compose)
	@scripts/demo --stack $(STACK)

example: install ## two services with a saga and a read model (examples/saga)
	@scripts/example

docs: install ## build the documentation site into build/docs; warnings and broken links are errors
	@scripts/docs

reference: install ## rewrite the generated parts of the pages in docs/, such as the Python API
	@PYTHONPATH=scripts:tests .venv/bin/python -m docs_site.reference

check: install ## lint, unit and architecture tests: no server, under a minute
	@scripts/check

test: install ## lint, the unit tests, and one pass through each main feature on real servers
	@scripts/test prepare & scripts/lint; linted=$$?; wait $$! && exit $$linted
	@scripts/test quick

test-slow: install ## all other tests apart from the soak, or only some: PART=postgres, kafka or connect
ifneq ($(filter postgres,$(or $(PART),postgres)),)
	@scripts/try-pythons --quick
endif
	@scripts/test slow $(addprefix --part=,$(PART))

test-matrix: install ## the database tests on PostgreSQL 14 to 19, end-to-end tests on Debezium 1.9 to 3.8, the unit tests on Python 3.11 to 3.15, handlers on the lowest and newest libraries
	@scripts/test matrix
	@scripts/try-libraries
	@scripts/try-pythons

test-upstream: install ## handlers on the newest published psycopg, SQLAlchemy and Django, pre-releases included
	@scripts/try-libraries upstream

lint: install ## ruff, mypy --strict, import rules
	@scripts/lint

bench: install ## measure beside bare clients and peers; ARGS=--help lists the options
	@.venv/bin/python scripts/bench $(ARGS)

compose-test: install ## Docker Compose: up, send, check the effects, down (skipped where no engine answers)
	@scripts/compose-test

soak: install ## the long form of tests: all parts, or the one named by PART= (see scripts/soak --list)
	@scripts/soak $(PART)

alerts: install ## render the example pipeline's alert rules into pipeline/observability
	@.venv/bin/outboxctl -f connectors/outbox.yaml alerts > pipeline/observability/alerts.yml
	@.venv/bin/outboxctl -f connectors/outbox.yaml alerts --postgres-exporter > pipeline/observability/alerts_postgres_exporter.yml

lock: ## complete constraints.txt after a change of dependencies, and write their hashes
	@scripts/lock

pin-images: install ## write the present digest of each image into the Compose files and Dockerfile (needs their registries)
	@.venv/bin/python scripts/supply_chain/image_digests.py compose.yaml Dockerfile \
		connectors/outbox_connectors/definition_file/starting_servers.yaml

dist: install ## dist/: the source archive, and the wheel built from it
	@scripts/dist

image: ## build the image outbox-pipeline:VERSION and try it (needs Docker)
	@scripts/image

sbom: install ## dist/sbom.cdx.json: the Python packages of an installation, as CycloneDX
	@scripts/sbom

clean: ## stop the local stacks and remove everything that they and make created
	@scripts/clean
