# The division of the tests into parts, which the top-level Makefile includes.
#
# Each part is one process, which imports only its share of the test files. For example,
# `make real-2 CASES=ci` runs the second share of the real tests that CI selects.

.PHONY: bytecode scenario test-unlocked test-pidfd test-typescript after-test

# The folders of tests lie in memory where there is enough: they wait for the disk a third of their time.
IN_MEMORY = PYTEST_DEBUG_TEMPROOT=$$($(BIN)/python -c "import shutil; print('/dev/shm' if shutil.disk_usage('/dev/shm').free > 4 << 30 else '')" 2>/dev/null)

# Without bytecode files, each part would compile the product again.
unexport PYTHONDONTWRITEBYTECODE

# The profile "ci" makes Hypothesis try the same examples in every run, without deadlines.
PYTEST = $(IN_MEMORY) $(BIN)/python -m pytest --hypothesis-profile=ci

# -- parts -----------------------------------------------------------------------------------------

CORES ?= $(shell getconf _NPROCESSORS_ONLN)
# After `make test`, each lane has this many parts, and this many run side by side. That exceeds two
# cores, because real tests spend half of their time waiting.
PART_COUNT = 4
# Which cases run after `make test`: see selection.py.
CASES ?= all
CHOICE = --cases=$(CASES) --without-quick

SCENARIO = tests/e2e/test_killed_leader.py
HERMETIC = -m "not real and not nightly" --ignore=tests/project/test_tidy.py $(ORDER)
REAL = -m "real and not nightly" --ignore=tests/project/test_tidy.py --ignore=$(SCENARIO)
ORDER = $(if $(SHUFFLE),--random-order --random-order-seed=$(SHUFFLE))

# A real part leaves its failed tests to `tests.lanes.repeats`.
RESULTS = build/results
RECORD = $(if $(REPEAT),--repeat-later --results=$(RESULTS)/$@.json)

parts = $(addprefix $(1)-,$(shell seq $(2)))
REAL_PARTS = $(call parts,real,$(PART_COUNT))
HERMETIC_PARTS = $(call parts,hermetic,$(PART_COUNT))
SIDE_BY_SIDE = $(MAKE) --no-print-directory --keep-going $(if $(filter output-sync,$(.FEATURES)),--output-sync)

RUN_QUICK = $(SIDE_BY_SIDE) --jobs=$(CORES) $(call parts,quick,$(CORES)) scenario
RUN_COSTS = $(SIDE_BY_SIDE) --jobs=$(PART_COUNT) $(REAL_PARTS) $(HERMETIC_PARTS) \
	CHOICE="--cases=$(if $(ALL),all,new) --record-costs"

# Otherwise the first parts would all compile the same modules at the same time.
bytecode: setup
	@$(BIN)/python -m compileall -q -j $(CORES) cluster quorate

quick-%: setup
	@echo "make $@"; $(PYTEST) $(HERMETIC) --cases=quick --part=$*/$(CORES)

scenario: setup
	@echo "make $@"; $(PYTEST) $(SCENARIO)

# These longer tests share the cores with three other parts.
hermetic-%: setup
	@echo "make $@"; $(PYTEST) $(HERMETIC) $(CHOICE) --part=$*/$(PART_COUNT) --timeout=300

real-%: setup
	@echo "make $@"; $(PYTEST) $(REAL) $(CHOICE) --part=$*/$(PART_COUNT) $(RECORD)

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
		-m "not nightly" --cases=ci -k "not celery" $(RECORD) $(TESTS_unlocked)

# conda-forge's Python lacks os.pidfd_open and os.memfd_create, so workers use their fallbacks there.
# This part adds both functions, which most users have.
TESTS_pidfd = tests/quorate/executors/test_executors.py tests/quorate/workers/test_watchdog.py
test-pidfd: setup
	@echo "make $@"; PYTHONPATH="$(CURDIR)/tests/platforms/with_pidfd" $(PYTEST) -m "not nightly" --cases=$(CASES) $(RECORD) $(TESTS_pidfd)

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
LATER_PARTS = $(REAL_PARTS) test-unlocked test-pidfd $(HERMETIC_PARTS) check test-typescript
after-test:
	+@rm -rf $(RESULTS); \
	$(SIDE_BY_SIDE) --jobs=$(PART_COUNT) REPEAT=yes SLOW=$(filter all,$(CASES)) $(LATER_PARTS); \
	parts=$$?; $(IN_MEMORY) $(BIN)/python -m tests.lanes.repeats $(RESULTS) && exit $$parts
