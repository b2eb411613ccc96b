# Every target makes its own .venv; nothing but python3 (>= 3.11, with venv) and make is needed.
IS_RIGHT = -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1
PYTHON ?= $(shell for each in python3 python3.14 python3.13 python3.12 python3.11; do $$each $(IS_RIGHT) && echo $$each && break; done)
VENV   := .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
INSTALL = $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint requirements.lock

.DEFAULT_GOAL := help
# The tests of one subject, in every layer: its folders, and its files in other folders.
ROOM_TESTS = $(shell find tests -name 'test_*$(ROOM)*.py' -o -path '*/$(ROOM)/*' -name 'test_*.py')

.PHONY: help setup demo up lab style bytecode check test test-full test-real quick room nightly sim chaos bench peers docs dist lock api clean

help:  ## this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 11

setup: $(STAMP)  ## create .venv with everything the other targets need

$(STAMP): pyproject.toml requirements.lock
	$(if $(PYTHON),,$(error Quorate needs Python 3.11 or newer with venv (Debian: apt install python3-venv). To name one: make PYTHON=/path/to/python3 $(MAKECMDGOALS)))
	@$(BIN)/python $(IS_RIGHT) && $(BIN)/python -m pip --version >/dev/null 2>&1 || $(PYTHON) -m venv --clear $(VENV)
	@echo "installing into $(VENV), which takes a minute ..."
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --upgrade 'pip>=25.1'
	@$(INSTALL) --editable . --group dev
	@touch $@

demo: setup  ## three nodes, two workers, kill -9 of a worker and of the leader; exits 0 if nothing was lost
	@$(BIN)/python -m chaos.live.demo

up: setup  ## three nodes and two workers with a first job; says where to look and what to type next
	@QUORATE_LOG_LEVEL=$${QUORATE_LOG_LEVEL:-warning} $(BIN)/python -m quorate dev examples.tasks:app --data .up --first-job checksum=100000

lab: setup  ## the scheduler lab: a cluster at http://localhost:8000 and two workers (docs/use/http.md); Ctrl-C ends it
	@$(BIN)/quorate dev --http-base 8000

style: setup
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .

check: style  ## ruff, mypy --strict, import-linter and the other rules of tests/test_tidy.py; SLOW=yes adds mypy for macOS
	@$(BIN)/mypy & $(BIN)/python -m pytest -n 0 tests/test_tidy.py; tidy=$$?; wait $$! && exit $$tidy
	@$(if $(SLOW),$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin)

# The folders of tests lie in memory where there is enough: they wait for the disk a third of their time.
IN_MEMORY = PYTEST_DEBUG_TEMPROOT=$$($(BIN)/python -c "import shutil; print('/dev/shm' if shutil.disk_usage('/dev/shm').free > 4 << 30 else '')" 2>/dev/null)

# Without bytecode files, each part would compile the product again.
unexport PYTHONDONTWRITEBYTECODE

# The profile "ci" makes Hypothesis try the same examples in every run, without deadlines.
PYTEST = $(IN_MEMORY) $(BIN)/python -m pytest --hypothesis-profile=ci

# The three selections of tests. `make nightly` has the rest.
QUICK = not real and not slow and not nightly
FULL = not real and slow and not nightly
REAL = real and not nightly

# The suite is divided into parts, so that each process imports only its own tests. `rest` has every
# test that no other part names. `make test-api`, `make full-api` and `make real-api` run one part.
TESTS_sdk = tests/quorate $(addprefix --ignore=,$(TESTS_features))
TESTS_features = $(addprefix tests/quorate/,delegation durable outbox schedule_files tables with_django)
TESTS_api = tests/api tests/conformance tests/contract
TESTS_cluster = tests/consensus tests/embedded tests/cells tests/backup tests/history
TESTS_machine = tests/machine tests/actors tests/policy
TESTS_sim = tests/sim
TESTS_e2e = tests/e2e --ignore=$(SCENARIO)
NAMED = $(filter tests/%,$(foreach part,sdk api cluster machine sim e2e,$(TESTS_$(part))))
TESTS_rest = tests $(addprefix --ignore=,$(NAMED) tests/test_tidy.py)
SCENARIO = tests/e2e/test_killed_leader.py

# Each process spends seconds on imports, so two cores run `make test` in halves of equal duration.
TESTS_half1 = tests/quorate tests/sim $(TESTS_cluster)
TESTS_half2 = tests $(addprefix --ignore=,$(TESTS_half1) tests/test_tidy.py)

# The longest parts come first.
QUICK_PARTS = $(if $(filter 1 2,$(CORES)),half1 half2,sdk api machine cluster features rest sim)
FULL_PARTS = sim machine api features cluster sdk rest
REAL_PARTS = rest api sdk e2e features cluster machine sim

# How many parts run side by side. Real tests spend half of their time waiting.
CORES ?= $(shell getconf _NPROCESSORS_ONLN)
REAL_JOBS ?= 4
SIDE_BY_SIDE = --no-print-directory --keep-going $(if $(filter output-sync,$(.FEATURES)),--output-sync)
ORDER = $(if $(SHUFFLE),--random-order --random-order-seed=$(SHUFFLE))

test: style bytecode  ## ruff, the hermetic tests and one scenario on real processes; SHUFFLE=7 mixes the order
	@$(MAKE) $(SIDE_BY_SIDE) --jobs=$(CORES) $(addprefix test-,$(QUICK_PARTS)) scenario

# Otherwise the first parts would all compile the same modules at the same time.
bytecode: setup
	@$(BIN)/python -m compileall -q -j $(CORES) cluster quorate

# In the hermetic lane, the part `rest` includes tests/e2e.
HERMETIC = $(filter-out --ignore=tests/e2e,$(TESTS_$*)) $(ORDER)

test-%: setup
	@echo "make $@"; $(PYTEST) -m "$(QUICK)" $(HERMETIC)

scenario: setup
	@echo "make $@"; $(PYTEST) $(SCENARIO)

test-full: setup  ## the hermetic tests that make test leaves out: the rest of each matrix, and the long searches
	@$(MAKE) $(SIDE_BY_SIDE) --jobs=$(CORES) $(addprefix full-,$(FULL_PARTS))

# In CI, these long tests share the cores with three other parts.
full-%: setup
	@echo "make $@"; $(PYTEST) --timeout=300 -m "$(FULL)" $(HERMETIC)

# In `make test-real`, each part leaves its failed tests to `tests.lanes.repeats`.
RESULTS = build/results
RECORD = $(if $(REPEAT),--repeat-later --results=$(RESULTS)/$@.json)

test-real: setup  ## the tests with real processes, sockets or clocks; one that fails runs twice more, alone
	@rm -rf $(RESULTS)
	@$(MAKE) $(SIDE_BY_SIDE) --jobs=$(REAL_JOBS) REPEAT=yes $(FIRST_PARTS) $(addprefix real-,$(REAL_PARTS)) $(LAST_PARTS); \
		parts=$$?; $(IN_MEMORY) $(BIN)/python -m tests.lanes.repeats $(RESULTS) && exit $$parts

real-%: setup
	@echo "make $@"; $(PYTEST) -m "$(REAL)" $(RECORD) $(TESTS_$*)

# CI adds the following parts, which have tests of both lanes. `.ci/install` installs what they need.
OTHER_VERSIONS = not nightly and not (real and slow)

newest-%:
	@echo "make $@"; $(IN_MEMORY) build/python3.14/bin/python -m pytest --hypothesis-profile=ci -m "$(OTHER_VERSIONS)" $(RECORD) $(TESTS_$*)

test-newest: newest-sdk newest-features ;

# The tests that exercise the dependencies most: codecs, the HTTP server, time zones and metrics.
TESTS_lowest = tests/api/http/test_api_msgpack_json.py tests/api/http/test_api_validation.py \
	tests/api/workers/test_api_worker_stream.py tests/api/test_openapi_names.py \
	tests/machine/test_golden_log.py tests/policy/timing/test_timing_zones.py tests/projections \
	tests/test_fast_zlib.py tests/quorate/clients/test_values.py tests/quorate/application/test_tasks.py \
	tests/quorate/clients/test_real_node.py tests/quorate/durable/test_event_loops.py tests/broker \
	tests/quorate/cli/test_tls_cli.py tests/api/access/test_api_encryption.py
test-lowest: setup
	@test -d build/lowest/site-packages || { echo 'The lowest versions are not installed. Run: .ci/install lowest'; exit 2; }
	@echo "make $@"; PYTHONPATH="$(CURDIR)/build/lowest/site-packages" $(PYTEST) -m "$(OTHER_VERSIONS)" $(RECORD) $(TESTS_lowest)

# conda-forge's Python lacks os.pidfd_open and os.memfd_create, so workers use their fallbacks there.
# The tests of that code, and the budgets of instructions and memory, also run on the machine's Python.
TESTS_native = tests/budget/test_budgets.py tests/quorate/executors/test_executors.py \
	tests/quorate/utils/test_stop_signal_races.py \
	$(patsubst %,tests/quorate/worker/test_%.py,shared_process watchdog worker_edges worker_harm)
test-native:
	@echo "make $@"; $(IN_MEMORY) build/native/bin/python -m pytest --hypothesis-profile=ci -m "$(REAL)" $(RECORD) $(TESTS_native)

# One queue of parts keeps all cores busy. The parts that never wait come last, where they use the
# time that the last real tests leave idle.
after-test:
	@$(MAKE) --no-print-directory test-real SLOW=yes FIRST_PARTS=newest-sdk \
		LAST_PARTS="newest-features test-lowest test-native check $(addprefix full-,$(FULL_PARTS))"

quick: style  ## ruff, and the hermetic tests of the state machine, actors, API and consensus
	@$(MAKE) $(SIDE_BY_SIDE) --jobs=$(CORES) test-api test-machine test-cluster test-sim

room: setup  ## the hermetic tests of one subject, in every layer: make room ROOM=queues
	@$(if $(ROOM),,echo 'which subject? make room ROOM=queues'; exit 2;) $(PYTEST) -n 2 -m "not real and not nightly" $(or $(ROOM_TESTS),$(error no test is about $(ROOM): see tests/))

nightly: setup  ## longer searches, upgrades and the production rig, in parts: make nightly PARTS="quarters rig-1"
	@$(BIN)/python -m tests.lanes.nightly_parts $(PARTS)

sim: setup  ## seeded simulations of whole clusters: SEEDS=1000 make sim
	@$(BIN)/python -m chaos.sim --jobs 2 --seeds $(or $(SEEDS),100)

chaos: setup  ## kill -9, pauses and restarts of real nodes under load: CYCLES=500 SEED=7 make chaos
	@$(BIN)/python -m chaos.live --scenario processes --faults $(or $(CYCLES),50) --seed $(or $(SEED),1)

bench: setup  ## run the benchmarks and append the results to bench/runs.md: make bench SCALE=full ROWS=due,restart
	@$(BIN)/python -m bench --scale $(or $(SCALE),quick) $(if $(ROWS),--rows $(ROWS))

peers: setup  ## the same work on other queues, side by side: ROUNDS=3 FILL=yes for docs/judge/comparison.md
	@$(BIN)/python -m bench.peers --rounds $(or $(ROUNDS),1) $(if $(ONLY),--only $(ONLY)) $(if $(FILL),--fill)

docs: setup  ## build the manual as a site in build/site
	@$(INSTALL) --group docs
	@$(BIN)/python -m mkdocs build
	@echo "To read it at http://127.0.0.1:8080, run: python3 -m http.server 8080 --bind 127.0.0.1 --directory build/site"

dist: setup  ## build the wheel and the sdist in dist/, and try the wheel in a fresh virtual environment
	@$(INSTALL) --group dist
	@rm -rf dist
	@$(BIN)/python -m build
	@$(BIN)/python tests/check_dist.py dist

# This target does not depend on `setup`, which fails while the lock file contradicts pyproject.toml.
lock:  ## update requirements.lock after a change of pyproject.toml; UPGRADE=yes takes the newest versions
	@test -x build/lock/bin/uv || { $(PYTHON) -m venv build/lock && build/lock/bin/pip install --quiet --disable-pip-version-check 'uv>=0.9'; }
	@build/lock/bin/uv pip compile --quiet --universal --python-version 3.11 --no-annotate --custom-compile-command 'make lock' \
		$(if $(UPGRADE),--upgrade) pyproject.toml $(addprefix --group ,ci dist profile) --output-file requirements.lock

api: setup  ## add new names, commands, flags, settings and routes to the snapshots of the public API
	@$(INSTALL) --group sdk
	@$(BIN)/python tests/quorate/public_api/test_released_names.py
	@$(BIN)/python tests/quorate/public_api/test_released_interfaces.py

clean:  ## remove .venv and everything generated
	rm -rf $(VENV) .demo .up .peers .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist
