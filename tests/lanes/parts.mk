# The division of the tests into parts, which the top-level Makefile includes.
#
# Each process imports only the tests of its part. `make test-api`, `make full-api` and
# `make real-api` run one part of `make test`, `make test-full` and `make test-real`.

.PHONY: bytecode scenario test-unlocked test-pidfd test-typescript after-test

# The folders of tests lie in memory where there is enough: they wait for the disk a third of their time.
IN_MEMORY = PYTEST_DEBUG_TEMPROOT=$$($(BIN)/python -c "import shutil; print('/dev/shm' if shutil.disk_usage('/dev/shm').free > 4 << 30 else '')" 2>/dev/null)

# Without bytecode files, each part would compile the product again.
unexport PYTHONDONTWRITEBYTECODE

# The profile "ci" makes Hypothesis try the same examples in every run, without deadlines.
PYTEST = $(IN_MEMORY) $(BIN)/python -m pytest --hypothesis-profile=ci

# -- selections ------------------------------------------------------------------------------------

# `.ci/run` sets SCOPE=ci, which leaves more tests to `make test-all`.
IN_SCOPE = not nightly$(if $(filter ci,$(SCOPE)), and not extended and not needs_program)
QUICK = not real and not slow and not nightly
FULL = not real and slow and $(IN_SCOPE)
REAL = real and $(IN_SCOPE)

# -- parts -----------------------------------------------------------------------------------------

# `rest` has every test that no other part names.
TESTS_sdk = tests/quorate $(addprefix --ignore=,$(TESTS_features))
TESTS_features = $(addprefix tests/quorate/,contrib delegation durable locks mailboxes outbox repairs \
	schedule_files streams tables with_django)
TESTS_api = tests/api tests/services tests/conformance tests/contract
TESTS_cluster = tests/consensus tests/embedded tests/cells tests/backup tests/history
TESTS_machine = tests/machine tests/actors tests/policy tests/insight/forecast
TESTS_sim = tests/sim
TESTS_e2e = tests/e2e --ignore=$(SCENARIO)
NAMED = $(filter tests/%,$(foreach part,sdk api cluster machine sim e2e,$(TESTS_$(part))))
TESTS_rest = tests $(addprefix --ignore=,$(NAMED) tests/project/test_tidy.py)
SCENARIO = tests/e2e/test_killed_leader.py

# Each process spends seconds on imports, so two cores run `make test` in halves of equal duration.
TESTS_half1 = tests/quorate tests/sim $(TESTS_cluster)
TESTS_half2 = tests $(addprefix --ignore=,$(TESTS_half1) tests/project/test_tidy.py)

# The longest parts come first.
QUICK_PARTS = $(if $(filter 1 2,$(CORES)),half1 half2,sdk api machine cluster features rest sim)
FULL_PARTS = sim machine api features cluster sdk rest
REAL_PARTS = rest api sdk e2e features cluster machine sim

# How many parts run side by side. Real tests spend half of their time waiting.
CORES ?= $(shell getconf _NPROCESSORS_ONLN)
REAL_JOBS ?= 4
SIDE_BY_SIDE = --no-print-directory --keep-going $(if $(filter output-sync,$(.FEATURES)),--output-sync)
ORDER = $(if $(SHUFFLE),--random-order --random-order-seed=$(SHUFFLE))

# In the hermetic lane, the part `rest` includes tests/e2e.
HERMETIC = $(filter-out --ignore=tests/e2e,$(TESTS_$*)) $(ORDER)

# In `make test-real`, each part leaves its failed tests to `tests.lanes.repeats`.
RESULTS = build/results
RECORD = $(if $(REPEAT),--repeat-later --results=$(RESULTS)/$@.json)

RUN_QUICK = $(MAKE) $(SIDE_BY_SIDE) --jobs=$(CORES) $(addprefix test-,$(QUICK_PARTS)) scenario
RUN_SERVER = $(MAKE) $(SIDE_BY_SIDE) --jobs=$(CORES) test-api test-machine test-cluster test-sim
RUN_FULL = $(MAKE) $(SIDE_BY_SIDE) --jobs=$(CORES) $(addprefix full-,$(FULL_PARTS))
RUN_REAL = rm -rf $(RESULTS); \
	$(MAKE) $(SIDE_BY_SIDE) --jobs=$(REAL_JOBS) REPEAT=yes $(addprefix real-,$(REAL_PARTS)) $(LAST_PARTS); \
	parts=$$?; $(IN_MEMORY) $(BIN)/python -m tests.lanes.repeats $(RESULTS) && exit $$parts

# Otherwise the first parts would all compile the same modules at the same time.
bytecode: setup
	@$(BIN)/python -m compileall -q -j $(CORES) cluster quorate

test-%: setup
	@echo "make $@"; $(PYTEST) -m "$(QUICK)" $(HERMETIC)

scenario: setup
	@echo "make $@"; $(PYTEST) $(SCENARIO)

# In CI, these long tests share the cores with three other parts.
full-%: setup
	@echo "make $@"; $(PYTEST) --timeout=300 -m "$(FULL)" $(HERMETIC)

real-%: setup
	@echo "make $@"; $(PYTEST) -m "$(REAL)" $(RECORD) $(TESTS_$*)

# -- other environments ----------------------------------------------------------------------------
# These parts have tests of both lanes.

# Users have no lock file, and no test library holds their libraries back. These tests exercise the
# dependencies most: codecs, the HTTP server, cron, time zones and metrics.
TESTS_unlocked = tests/api/http/test_api_msgpack_json.py tests/machine/test_golden_log.py \
	tests/policy/timing/test_timing_cron.py tests/policy/timing/test_timing_zones.py tests/projections \
	tests/utils/test_fast_zlib.py tests/quorate/values/test_values.py tests/quorate/clients/test_real_node.py
test-unlocked:
	@test -d build/unlocked || { echo 'The environment is not installed. Run: .ci/install unlocked'; exit 2; }
	@echo "make $@"; $(IN_MEMORY) build/unlocked/bin/python -m pytest --hypothesis-profile=ci \
		-m "$(IN_SCOPE) and not slow" -k "not celery" $(RECORD) $(TESTS_unlocked)

# conda-forge's Python lacks os.pidfd_open and os.memfd_create, so workers use their fallbacks there.
# This part adds both functions, which most users have.
TESTS_pidfd = tests/quorate/executors/test_executors.py tests/quorate/workers/test_watchdog.py
test-pidfd: setup
	@echo "make $@"; PYTHONPATH="$(CURDIR)/tests/platforms/with_pidfd" $(PYTEST) -m "$(IN_SCOPE)" $(RECORD) $(TESTS_pidfd)

# The npm package. Its generator runs first, so that the compiler sees the API of this checkout.
TYPESCRIPT_SUM = find typescript/src -type f | sort | xargs cat | cksum
test-typescript: setup
	@test -d typescript/node_modules || { echo 'The packages are not installed. Run: .ci/install javascript'; exit 2; }
	@echo "make $@"; before=$$($(TYPESCRIPT_SUM)); npm run --silent --prefix typescript generate || exit; \
		test "$$before" = "$$($(TYPESCRIPT_SUM))" || { echo 'The wire types in typescript/src were out of date. Commit the new ones.'; exit 1; }
	@cd typescript && npm run --silent lint && npm run --silent typecheck && npm test --silent

# -- what `.ci/run` and `make test-all` run after `make test` --------------------------------------

# One queue of parts keeps all cores busy. The parts that never wait come last, where they use the
# time that the last real tests leave idle.
SCOPE ?= all
after-test:
	@$(MAKE) --no-print-directory test-real SLOW=$(filter all,$(SCOPE)) \
		LAST_PARTS="test-unlocked test-pidfd test-typescript check $(addprefix full-,$(FULL_PARTS))"
