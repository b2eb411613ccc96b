# Every target makes its own .venv. Most need nothing but Python 3.15 (with venv) and make.
IS_RIGHT = -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 15))' >/dev/null 2>&1
PYTHON ?= $(shell for each in python3 python3.15; do $$each $(IS_RIGHT) && echo $$each && break; done)
VENV   := .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
INSTALL = $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint requirements.lock

.DEFAULT_GOAL := help

include tests/lanes/parts.mk

.PHONY: up test check room demo docs test-all costs compare nightly release-check sim chaos bench peers lab setup style dist lock api clean help

##@ To begin

up: setup  ## three nodes and two workers with a first job; says where to look and what to type next
	@QUORATE_LOG_LEVEL=$${QUORATE_LOG_LEVEL:-warning} $(BIN)/python -m quorate dev examples.tasks:app --data .up --first-job checksum=100000

test: style bytecode  ## ruff, the cheap hermetic tests and one scenario on real processes; SHUFFLE=7 mixes the order
	+@$(RUN_QUICK)

check: style  ## ruff, mypy --strict, import-linter and the other rules of tests/project/test_tidy.py; SLOW=yes adds mypy for macOS
	@$(BIN)/mypy & $(BIN)/python -m pytest -n 0 tests/project/test_tidy.py; tidy=$$?; wait $$! && exit $$tidy
	@$(if $(SLOW),$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin)

room: setup  ## all tests of one subject, in every layer and in the browser: make room ROOM=queues
	@. .ci/environment && paths=$$($(BIN)/python -m tests.lanes.rooms '$(ROOM)') && $(PYTEST) -n 2 -m "not nightly" $$paths

demo: setup  ## three nodes, two workers, kill -9 of a worker and of the leader; exits 0 if nothing was lost
	@$(BIN)/python -m chaos.live.demo

docs: setup  ## build the manual as a site in build/site
	@$(INSTALL) --group docs
	@$(BIN)/python -m mkdocs build
	@echo "To read it at http://127.0.0.1:8080, run: python3 -m http.server 8080 --bind 127.0.0.1 --directory build/site"

##@ More tests

test-all:  ## every check and test except the nightly ones; installs what they need, partly as root
	@.ci/run --all

costs: setup bytecode  ## record the CPU time of the cases that have no record, or with ALL=yes of all cases
	+@. .ci/environment && $(RUN_COSTS)

compare: setup  ## the same programs on the last release and on this checkout: make compare SUBJECT=limits
	@$(INSTALL) --group sdk
	@set -f; $(BIN)/python -m tests.compare $(SUBJECT)

nightly: setup  ## longer searches, upgrades and the production rig, in parts: make nightly PARTS="quarters rig-1"
	@. .ci/environment && $(BIN)/python -m tests.lanes.nightly_parts $(PARTS)

release-check:  ## the nightly parts that a release must pass, in about an hour; installs what they need, and needs root
	@.ci/install
	@. .ci/environment && FAIL_ON_SKIP=1 $(BIN)/python -m tests.lanes.nightly_parts --release

sim: setup  ## seeded simulations of whole clusters: SEEDS=1000 make sim
	@$(BIN)/python -m chaos.sim --jobs 2 --seeds $(or $(SEEDS),100)

chaos: setup  ## kill -9, pauses and restarts of real nodes under load: CYCLES=500 SEED=7 make chaos
	@$(BIN)/python -m chaos.live --scenario processes --faults $(or $(CYCLES),50) --seed $(or $(SEED),1)

##@ Measurements

bench: setup  ## run the benchmarks and append the results to bench/runs.md: make bench SCALE=full ROWS=due,restart
	@$(BIN)/python -m bench --scale $(or $(SCALE),quick) $(if $(ROWS),--rows $(ROWS))

peers: setup  ## the same work on other queues, side by side: ROUNDS=1 for a quick look, FILL=yes for docs/judge/comparison.md
	@$(BIN)/python -m bench.peers $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(ONLY),--only $(ONLY)) $(if $(FILL),--fill)

##@ Other targets

lab: setup  ## the scheduler lab: a cluster at http://localhost:8000 and two workers (docs/use/http.md); Ctrl-C ends it
	@LAB_PYTHON=$(BIN)/python examples/lab.sh up

setup: $(STAMP)  ## create .venv with everything the other targets need

$(STAMP): pyproject.toml requirements.lock package.json package-lock.json hatch_build.py
	$(if $(PYTHON),,$(error Quorate needs Python 3.15 or newer with venv. Install it, or name it: make PYTHON=/path/to/python3.15 $(MAKECMDGOALS)))
	@$(BIN)/python $(IS_RIGHT) && $(BIN)/python -m pip --version >/dev/null 2>&1 || $(PYTHON) -m venv --clear $(VENV)
	@echo "installing into $(VENV), which takes a minute ..."
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --upgrade 'pip>=25.1'
	@$(INSTALL) --editable . --group dev
	@touch $@

style: setup
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .

dist: setup  ## build the wheel, the sdist and the npm package in dist/, and try them and a git URL in fresh environments; needs Node.js
	@$(INSTALL) --group dist
	@rm -rf dist
	@$(BIN)/python -m build
	@command -v npm >/dev/null || { echo 'The wheel is in dist/. To pack the npm package too, install Node.js 26.'; exit 2; }
	@rm -rf typescript/dist && mkdir dist/npm
	@cd typescript && npm ci --silent --engine-strict && npm run --silent build && npm pack --silent --ignore-scripts --pack-destination ../dist/npm
	@$(BIN)/python tests/project/check_dist.py dist

# This target does not depend on `setup`, which fails while the lock file contradicts pyproject.toml.
lock:  ## update requirements.lock after a change of pyproject.toml; UPGRADE=yes takes the newest versions
	@test -x build/lock/bin/uv || { $(PYTHON) -m venv build/lock && build/lock/bin/pip install --quiet --disable-pip-version-check 'uv>=0.9'; }
	@build/lock/bin/uv pip compile --quiet --universal --python-version 3.15 --no-annotate --custom-compile-command 'make lock' \
		$(if $(UPGRADE),--upgrade) pyproject.toml $(addprefix --group ,ci dist profile rq rivals) --output-file requirements.lock

api: setup  ## add new names, commands, flags, settings and routes to the snapshots of the public API, and update the Python reference
	@$(INSTALL) --group sdk
	@$(BIN)/python tests/quorate/public_api/test_released_names.py
	@$(BIN)/python tests/quorate/public_api/test_released_interfaces.py
	@$(BIN)/python docs/tools/python_reference.py

clean:  ## remove .venv and everything generated
	rm -rf $(VENV) .demo .up .peers .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist typescript/dist

help:  ## this list
	@grep -E '^([a-z-]+:.*## |##@ )' Makefile | sed -e 's/:.*## /\t/' -e 's/^[a-z]/  &/' -e 's/^##@ \(.*\)/\1:/' | expand -t 13
