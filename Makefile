# Two commands set everything up: `make up` starts a cluster, `make test` passes the tests.

PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
PYTEST  = $(BIN)/pytest -n 4 --dist loadfile --no-loadscope-reorder
MODULE  = PYTHONPATH=$(CURDIR)/tests $(BIN)/python -m
INSTALL = $(BIN)/pip install --quiet --quiet --disable-pip-version-check
LOADS  := memory catchup backup archive disaster compaction millions streams order indexes contains conditions aggregates jobs otlp history handler sends restarts tls builds counts floods neighbour far-learner second-site simulation kafka-clients kafka-transactions demo failovers applications copies logs log-view filters

.PHONY: up test test-fast test-all lint docs site dist contract screenshots $(LOADS) figures bench bench-peers bench-small many kafka-speed event-stores peers-installed growth profile hours model chaos mutations fuzz clean

up: $(BIN)/cute  ## a local cluster of three nodes; Ctrl-C stops it and keeps its data
	$(BIN)/cute up

# Tests start hundreds of nodes: compiling their modules each time took a third of the work.
test test-fast lint: export PYTHONDONTWRITEBYTECODE =
test: $(STAMP)  ## every behaviour; of long campaigns (seeds, faults, floods, others' suites) a sample
	$(PYTEST)

test-fast: $(STAMP)  ## the tests whose nodes run in the test's own process; two minutes
	$(PYTEST) $(addprefix tests/,common storage replication client node) \
		$(addprefix --ignore=tests/node/,ui cli backup/test_object_storage.py)

test-all: $(STAMP)  ## the same with every campaign whole; TEST_ALL=1 does that for pytest itself, too
	$(INSTALL) --editable '.[pyright,spark]'
	TEST_ALL=1 $(MAKE) test

lint: $(STAMP)  ## style, types, which package may import which, how docstrings begin
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m tools.check_docstrings

docs: $(STAMP)  ## the pages of docs/ that are made from the code
	$(BIN)/python -m tools.reference

site: $(STAMP)  ## all pages as a site in build/site; fails if a link leads nowhere
	$(BIN)/python -m tools.site

dist:  ## the packages of a release in dist/, tried in a new environment outside of this folder
	rm -rf dist
	$(PYTHON) -m tools.dist

screenshots: $(STAMP)  ## pictures of the page for docs/page.md, of a cluster at work; 7 minutes, needs chromium
	$(MODULE) benchmarks.screenshots $(BENCH)

$(LOADS): $(STAMP)  ## one load each, see tests/benchmarks/README.md; BENCH="--quick" tries it, BENCH="--help" lists its options
	$(MODULE) benchmarks $@ $(if $(RECORDS),--records $(RECORDS)) $(BENCH)

bench: $(STAMP)  ## produce, read, tail, failover, start, memory; 18 minutes, BENCH="--quick" 2
	$(MODULE) benchmarks.bench $(BENCH)

figures bench-peers bench-small many kafka-speed event-stores: BIN := build/bench-venv/bin

figures: peers-installed  ## measure and rewrite the tables of docs/figures.md; 10 minutes on an idle machine
	$(MODULE) benchmarks $@ $(BENCH)

bench-peers: peers-installed  ## the same loads on NATS and etcd; under an hour, BENCH="--quick" some minutes
	$(MODULE) benchmarks.peers.peers $(BENCH)

bench-small: peers-installed  ## single small appends, taking turns with NATS; 9 minutes
	$(MODULE) benchmarks small $(BENCH)

many: peers-installed  ## 1 to 256 connections with one small append each, taking turns with NATS; 3 minutes
	$(MODULE) benchmarks $@ $(BENCH)

kafka-speed: peers-installed  ## batches by librdkafka, taking turns with our client and NATS; BENCH=PATH of rdkafka_performance
	$(MODULE) benchmarks $@ $(BENCH)

event-stores: peers-installed  ## conditional appends and loads, taking turns with UmaDB and PostgreSQL; 6 minutes
	$(MODULE) benchmarks $@ $(BENCH)

# The others' clients are installed beside the product in an environment of their own.
peers-installed:
	$(PYTHON) -m venv build/bench-venv
	build/bench-venv/bin/pip install --quiet --disable-pip-version-check \
		--requirement tests/benchmarks/peers/requirements.txt --editable '.[node]'

growth: $(STAMP)  ## 1 to 1,000 streams and readers, 3 to 7 nodes, 1 to 64 producers, more kept; 7 minutes, BENCH="--quick" 2
	$(MODULE) benchmarks.growth.growth $(BENCH)

profile: $(STAMP)  ## processor time of a produce and a read, layer by layer; some minutes
	$(INSTALL) --editable '.[profile]'
	$(MODULE) benchmarks.profile.layers $(BENCH)

hours: $(STAMP)  ## two hours of mixed load: memory, open files, threads and checkpoint time of each node
	$(MODULE) campaigns.hours $(BENCH)

model: $(STAMP)  ## the whole product against a model, ending in a backup and a restore; BENCH="--minutes 60" (10)
	$(MODULE) model $(BENCH)

chaos: $(STAMP)  ## every kind of fault on real processes, networks and disks, five times each; needs root
	$(MODULE) campaigns.chaos $(BENCH)

mutations: $(STAMP)  ## every deliberate bug, and how soon the simulator notices it; takes some minutes
	$(MODULE) support.mutations.table

contract: $(STAMP)  ## requests made from docs/openapi.json, right and wrong ones, to a real cluster; EXAMPLES (300) of each operation
	$(INSTALL) --editable '.[contract]'
	$(MODULE) campaigns.contract --examples $(or $(EXAMPLES),300) $(BENCH)

fuzz: $(STAMP)  ## every parser of foreign bytes, coverage-guided; FUZZ_SECONDS (600) for each
	$(INSTALL) --editable '.[fuzz]'
	$(BIN)/python tests/fuzz/run.py $(FUZZ_TARGETS)

# Nodes need a small part of what tests do, which takes a minute longer to install.
# A recent pip resolves the dependencies of the tests in half the time.
# The editable install links file by file: a module that was added or removed needs it again.
$(BIN)/cute $(STAMP): pyproject.toml $(shell find client common node replication storage testing -type d ! -name __pycache__)
	$(PYTHON) -m venv $(VENV)
	$(if $(filter $(STAMP),$@),$(INSTALL) 'pip>=25')
	$(INSTALL) --editable '.[$(if $(filter $(STAMP),$@),dev,node)]'
	touch $@ $(BIN)/cute

clean:
	rm -rf $(VENV) build *.egg-info
