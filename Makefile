# Every target installs what it needs: Python 3.11 or newer and make are enough.

# The system's own Python, if it has the version of python3. One that pyenv has built takes a quarter longer.
SYSTEM  = /usr/bin/python$(shell python3 -c 'import sysconfig; print(sysconfig.get_python_version())')
PYTHON ?= $(shell $(SYSTEM) -c 'import ensurepip' 2>/dev/null && echo $(SYSTEM) || echo python3)
# ON=3.15 runs a target on that Python, in an environment of its own.
ON     :=
VENV   := .venv$(if $(ON),/$(ON))
BIN    := $(VENV)/bin
READY  := $(VENV)/.ready
PACK   := $(VENV)/.release
PYTEST := $(BIN)/python -m tests.harness.process_tree $(BIN)/python -m pytest
SIDE_BY_SIDE := --numprocesses 8 --dist loadfile --no-loadscope-reorder
# The tests whose subject is the code in store/ and alembic/.
OF_THE_STORE := api cluster grpc machine node raft serving snapshots storage tls simulation/whole simulation/test_*.py \
	$(addprefix fuzz/test_,commands.py frames.py http.py json.py rows.py) \
	$(addprefix parity/test_,auth.py concurrent.py etcd3gw*.py etcdctl.py generated.py probes.py streams.py) \
	$(addprefix processes/test_,a_*.py auth.py catching_up.py drills.py fsync.py isolation.py the_store_survives.py tls.py)
ARGS   ?=
SECONDS ?= 60
TIMES  ?= 20
SEED   ?=

# Keep bytecode, even if the shell says otherwise: the tests start hundreds of processes, and each would compile again.
export PYTHONDONTWRITEBYTECODE =

.PHONY: demo quick programs test test-plugin test-long test-postgres systemd setups bounds chaos chaos-celery hosts late-writers sim fuzz parity check docs screenshots up bench failover isolation scale viewers subtasks footprint rows schedules database release clean help

help:
	@echo "Try it"
	@echo "  make demo          start a store, beats, workers and the web UI, to watch jobs run once while you kill processes"
	@echo "                     (ARGS=--exit kills them by itself, and says whether every job ran once)"
	@echo "  make up            start the processes of the Procfile on this machine"
	@echo ""
	@echo "Change it"
	@echo "  make check         check formatting, lint and types"
	@echo "  make docs          write docs/api.md from the docstrings, and build the manual as a site in build/site"
	@echo "  make screenshots   take the pictures in docs/images from the demo"
	@echo "  make quick         run the tests that need no Debian package and no broker, within a minute"
	@echo "  make test          test every feature on our own store (ARGS=tests/raft for a part)"
	@echo "                     (ARGS=\"--numprocesses 0 -s\" shows their output, ARGS=\"-p tests.harness.costs\" each file's CPU time)"
	@echo "  make test-plugin   the same without the tests of the store's own code"
	@echo "  make test-long     run the other tests: repetitions on real etcd, endurance tests, and upgrades from each release"
	@echo "  make test-postgres run the tests of parity, the plugin and the locks on PostgreSQL, directly and through PgBouncer"
	@echo "                     (JOBGUARD_TEST_POSTGRES=DIR takes the server's programs from there, for all targets)"
	@echo "  make systemd       follow docs/django.md and the recipes under real systemd, in a container without a network"
	@echo "                     (needs root on a Debian host with cgroups and wget, and 3 GB of disk; ARGS=\"-k upgrade\" for a part)"
	@echo "  make setups        play an ordinary day with each release of Celery, pool, broker, exchange and scheduler, in pairs"
	@echo "                     (ARGS=\"5.3 gevent\" for the set-ups that have these values)"
	@echo "  make bounds        run the tests that depend on other packages, with the lowest and the newest allowed versions,"
	@echo "                     and with each release of Celery between them"
	@echo "                     (ARGS=\"--only lowest tests/cli\" for a part)"
	@echo "  make sim           simulate clusters of the store under faults (SEED=N replays one; ARGS=--whole simulates whole members,"
	@echo "                     ARGS=--fleet beats, workers and their broker; ARGS=\"--histories N\" continues until N histories"
	@echo "                     were long enough to count)"
	@echo "                     (ARGS=\"--fleet --storm\" has a fault each second; ARGS=\"--fleet --first 0\" repeats earlier histories,"
	@echo "                     to check a fix; ARGS=--days compares ordinary days with plain Celery)"
	@echo "                     (ARGS=--truth compares status and the alarms with the work that subtasks have really done)"
	@echo "                     (ARGS=\"--truth --weeks 20\" scores the alarms in simulated weeks of one team)"
	@echo "  make fuzz          run the tests that draw their input with new seeds, such as garbage for every decoder (SEED=N repeats a round)"
	@echo "  make parity        compare more random requests with a real etcd (TIMES=20 as many as in make test-long; SEED=N for others)"
	@echo "  make chaos         kill, stop, cut off and replace nodes of the store under load, and check the answers that clients got"
	@echo "                     (ARGS=--seed=N repeats the faults of a run; ARGS=--store=postgres or pgbouncer uses a database)"
	@echo "  make chaos-celery  the same with beats, workers and their broker, and check that each effect happened once"
	@echo "  make hosts         the same with ten hosts that start jobguard run, each by its own clock (SECONDS=3600 for an hour)"
	@echo "  make late-writers  suspend holders for longer than their leases, and let them write to a guarded database 200 times"
	@echo "  make release       build the wheel, the sdist and the Helm chart of the last commit in dist, and check them"
	@echo "  make clean         remove .venv and caches"
	@echo "  ON=3.15 runs a target on that Python, which micromamba fetches if the machine lacks it"
	@echo "  SECONDS=600 lets sim, fuzz, chaos and chaos-celery run longer than a minute"
	@echo ""
	@echo "Measure it"
	@echo "  make bench         compare with other schedulers and job queues in a burst and a crash; writes benchmarks/RESULTS.md in 30 minutes"
	@echo "                     (ARGS=\"--only crash\" for a part, which writes nothing; ARGS=--help for more)"
	@echo "                     (ARGS=\"--against main\" compares this checkout with a commit or another checkout)"
	@echo "  make failover      how long clients cannot write when the leader dies, hangs, is cut off or stops"
	@echo "  make isolation     how long puts take while another client hangs, reads 100,000 keys or sends half a request"
	@echo "  make scale         start, memory and catching up of a node with a million keys"
	@echo "                     (ARGS=\"--revisions 10000000 --folder DIR\" gives it a past, and keeps the file)"
	@echo "  make viewers       how long the first page of the web UI takes with 25 viewers, 5,000 jobs and 100,000 runs"
	@echo "  make schedules     what 100,000 run-time schedules cost: adding them, one change, a takeover, the first page, memory"
	@echo "  make subtasks      how fast a fan-out runs, compared with plain Celery; takes under three minutes"
	@echo "  make footprint     the memory and the start of a worker and a beat, compared with plain Celery"
	@echo "  make database      a store in PostgreSQL against Procrastinate, also 2 ms away, and its idle CPU time (ARGS=--help for more)"
	@echo "  make rows          what 5,000 rows of django-celery-beat cost an idle beat, and how soon an edit takes effect"

$(READY): pyproject.toml constraints.txt
	@echo "Setting up $(VENV): jobguard with its extras, a broker and the test tools (about half a minute, once)"
ifeq ($(ON),)
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "jobguard needs Python 3.11 or newer; set PYTHON=/path/to/python3.11")'
	@$(PYTHON) -m venv $(VENV)
else
	@python=$$($(PYTHON) -m tests.harness.pythons $(ON)) && "$$python" -m venv $(VENV)
	@mkdir -p .venv/debian && ln -sf ../debian ../helm $(VENV)
endif
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable ".[dev]"
	@touch $@
	@echo "Ready"

$(PACK): $(READY)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable ".[release]"
	@touch $@

demo: $(READY)
	@$(BIN)/jobguard demo $(ARGS)

# The order of a set must not decide a result. tests/harness/seeds.py seeds the rest.
quick test test-plugin test-long test-postgres bounds: export PYTHONHASHSEED = 0

quick: $(READY)
	@$(PYTEST) -p tests.harness.quick --quiet --numprocesses 4 --dist loadfile $(ARGS)

# The first time, one process compiles the tests while the packages arrive. Otherwise each of the eight does.
programs: $(READY)
	@test -d tests/__pycache__ || $(BIN)/python -m pytest --collect-only >/dev/null & \
		$(BIN)/python -m tests.harness.debian && $(BIN)/python -m tests.harness.helm && $(BIN)/python -m tests.harness.releases && wait

test: programs
	@echo "Running the tests (real nodes, workers and brokers are started and killed)"
	@$(PYTEST) -m "not long" $(SIDE_BY_SIDE) $(ARGS)

test-plugin: programs
	@$(PYTEST) -m "not long" $(SIDE_BY_SIDE) $(addprefix --ignore=,$(wildcard $(addprefix tests/,$(OF_THE_STORE)))) $(ARGS)

test-long: programs
	@echo "Running the long tests"
	@$(PYTEST) -m long --timeout 900 $(SIDE_BY_SIDE) $(ARGS)

test-postgres: programs
	@for store in postgres pgbouncer; do \
		JOBGUARD_TEST_STORE=$$store $(PYTEST) $(SIDE_BY_SIDE) $(or $(ARGS),tests/parity/test_postgres.py tests/client tests/celery) || exit; done

systemd: $(READY)
	@$(PYTEST) --capture=no tests/systemd/scenarios.py $(ARGS)

setups: programs
	@$(BIN)/python -m tests.harness.process_tree $(BIN)/python -m tests.celery.setups $(ARGS)

bounds: $(READY)
	@$(BIN)/python -m tests.harness.debian
	@$(BIN)/python -m tests.bounds $(ARGS)

chaos: $(READY)
	@$(BIN)/python -m tests.processes.chaos --seconds $(SECONDS) $(ARGS)

chaos-celery: $(READY)
	@$(BIN)/python -m tests.celery.ledger --seconds $(SECONDS) $(ARGS)

hosts: $(READY)
	@$(BIN)/python -m tests.processes.once --seconds $(SECONDS) $(ARGS)

late-writers: $(READY)
	@$(BIN)/python -m tests.processes.late_writers $(ARGS)

sim: $(READY)
	@$(BIN)/python -m tests.simulation --seconds $(SECONDS) $(if $(SEED),--seed $(SEED)) $(ARGS)

fuzz: $(READY)
	@$(BIN)/python -m tests.fuzz --seconds $(SECONDS) $(if $(SEED),--seed $(SEED))

parity: $(READY)
	@JOBGUARD_TEST_FACTOR=$(TIMES) $(if $(SEED),JOBGUARD_TEST_SEED=$(SEED)) $(BIN)/python -m pytest tests/parity/test_generated.py tests/parity/test_concurrent.py tests/parity/test_streams.py --timeout 0 $(ARGS)

check: $(READY)
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .
	@$(BIN)/mypy

docs: $(READY)
	@$(BIN)/python -m tests.manual.reference
	@rm -rf build/manual && mkdir -p build/manual/benchmarks
	@cp -R *.md LICENSE docs examples build/manual && cp benchmarks/RESULTS.* build/manual/benchmarks
	@$(BIN)/mkdocs build
	@echo "The manual is in build/site. To search it, serve it: python3 -m http.server --bind 127.0.0.1 --directory build/site"

release: $(PACK)
	@$(BIN)/python -m tests.harness.process_tree $(BIN)/python -m tests.release

screenshots: $(READY)
	@$(BIN)/python -m tests.manual.screenshots

up: $(READY)
	@mkdir -p .demo
	@PYTHONUNBUFFERED=1 $(BIN)/honcho start

bench: $(READY)
	@$(BIN)/python -m benchmarks $(ARGS)

failover: $(READY)
	@$(BIN)/python -m benchmarks.failover $(ARGS)

isolation: $(READY)
	@$(BIN)/python -m benchmarks.isolation $(ARGS)

scale: $(READY)
	@$(BIN)/python -m benchmarks.scale $(ARGS)

viewers: $(READY)
	@$(BIN)/python -m benchmarks.viewers $(ARGS)

subtasks: $(READY)
	@$(BIN)/python -m benchmarks.subtasks $(ARGS)

footprint: $(READY)
	@$(BIN)/python -m benchmarks.footprint $(ARGS)

database: $(READY)
	@$(BIN)/python -m benchmarks.database $(ARGS)

rows: $(READY)
	@$(BIN)/python -m benchmarks.rows $(ARGS)

schedules: $(READY)
	@$(BIN)/python -m benchmarks.many_schedules $(ARGS)

clean:
	rm -rf $(VENV) build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis
