SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

# The modules that users install. They are released together, under one version.
export PUBLIC_MODULES := . election/kubernetes journal/disk understudyotel server cmd/understudyctl cmd/understudyvet
# test/compat/conformance is omitted because it only builds during make conformance, and test/compat/services
# because its dependencies take minutes to compile.
MODULES := $(PUBLIC_MODULES) examples test bench tools

# go tool builds each pinned tool on first use and caches it.
BUF         = go tool -modfile=tools/buf.mod buf
STATICCHECK = $$(go -C $(CURDIR)/tools tool -n staticcheck)
GOVULNCHECK = $$(go -C $(CURDIR)/tools tool -modfile=vuln.mod -n govulncheck)
BENCHSTAT   = go tool -modfile=tools/go.mod benchstat

# Fault tests run a sample: SEEDS random schedules, and one in EVERY injection points.
GOTEST = UNDERSTUDY_SEEDS=$(SEEDS) UNDERSTUDY_EVERY=$(EVERY) go test $(TESTFLAGS)

# The end-to-end test that make test runs. make test-slow runs the others.
FAILOVER_TEST := ^TestPrimaryKilled$$
# The end-to-end tests that make check omits. They mostly wait for the timeouts of etcd.
SLOW_E2E := ^Test(Etcd|Election(Etcd|Member|Under|Aband|Leaks)|IdleClient|RollingLibrary|.*Etcd(Outage|IsStale|Hangs))
# The packages in test/ that are CPU-bound. The race detector slows them about tenfold,
# so make test-slow runs them without it.
NO_RACE := sim/stock sim/scenario sim/simulation sim/differential model/modelcheck arch
# The same for these tests of ./replica, which would take half of its time. make race covers them.
NO_RACE_TESTS := ^Test(EveryWayApplies|StoppedBackupDoesNotDelay|RotatingCredentials|DeliveredReplies|StreamsPerSession)
# Most scenarios run one at a time, so make test-slow runs these in a second process.
LONG_SCENARIOS := PowerCut|Partitions|Memory
# The scenarios that make check omits. Each takes 20 to 40 s of CPU, and shorter ones cover the same features.
SLOW_SCENARIOS := ^Test(PassiveBackupsTakeOver|PassiveReplicasSurvivePowerCut|PowerCutWithAsync|WallClockJumpDoes|SlowStoreDelays)

RACE       ?=
TESTFLAGS  ?= -timeout 15m
FUZZTIME   ?= 10m
SEEDS      ?= 2
EVERY      ?= 29
BENCHTIME  ?= 200ms
BENCHFLAGS ?=
MEM        ?= 4096
SCOPES     ?=
RULE       ?=
DURATION   ?= 2m
CHAOSFLAGS ?=
LINTED     ?= $(MODULES)
LINTTAGS   ?=

.PHONY: help test test-slow check race faults simulate explore mutants chaos soak monitoring flips conformance \
	lint vet-examples breaking generate check-generated api release check-install fuzz fuzz-keep \
	bench bench-compare bench-quick bench-keys bench-streams bench-revisions bench-peers bench-passive bench-nested \
	bench-disks bench-scale bench-failover bench-joins

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "%-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

# -count=1 marks tests whose inputs Go's test cache does not track: files in other modules, and
# binaries that the test builds. Only make race compiles client-go with the race detector.
# By default the detector delays the exit of every test binary by a second.
test: ## test every public package and one failover of real processes; RACE=-race detects data races
	@GORACE=atexit_sleep_ms=0 $(GOTEST) $(RACE) $(if $(RACE),-skip '$(NO_RACE_TESTS)') ./...
	@$(if $(RACE),$(GOTEST) -run '$(NO_RACE_TESTS)' ./replica)
	@cd election/kubernetes && $(GOTEST) ./...
	@cd journal/disk && $(GOTEST) $(RACE) ./...
	@cd understudyotel && $(GOTEST) $(RACE) -count=1 ./...
	@cd server && $(GOTEST) ./...
	@cd cmd/understudyctl && $(GOTEST) $(RACE) -tags noetcd,nokubernetes ./...
	@cd cmd/understudyvet && $(GOTEST) ./...
	@cd test && $(GOTEST) $(RACE) -count=1 -run '$(FAILOVER_TEST)' ./system/e2e

# e2e and chaos have real-time deadlines, so they do not run alongside the CPU-bound suites. e2e
# takes longest and mostly waits, so the other suites with real processes run beside it.
test-slow: ## run the examples and a sample of each suite in test/, some with the race detector
	@cd test; status=0; \
	$(GOTEST) -count=1 -skip '$(LONG_SCENARIOS)$(if $(QUICK),|$(SLOW_SCENARIOS))' ./sim/scenario & \
	$(GOTEST) -count=1 $(patsubst %,./%/...,$(filter-out sim/scenario,$(NO_RACE))) || status=1; \
	$(GOTEST) -count=1 -run '$(LONG_SCENARIOS)' $(if $(QUICK),-skip '$(SLOW_SCENARIOS)') ./sim/scenario || status=1; \
	wait $$! && exit $$status
	@echo "test-slow: tests with other loads than their default"
	@$(if $(QUICK),,UNDERSTUDY_LOAD=quiet $(GOTEST) ./replica)
	@cd test && UNDERSTUDY_LOAD=flapping $(GOTEST) -run 'Reads' ./sim/scenario
	@cd test && $(GOTEST) -race -count=1 -skip '$(FAILOVER_TEST)$(if $(QUICK),|$(SLOW_E2E))' ./system/e2e/... ./system/chaos/... \
		$$(go list ./... | grep -v $(patsubst %,-e /test/%,$(NO_RACE) system/e2e system/chaos))
	@cd examples && $(GOTEST) ./...

# To save time, check does not cross-compile, and lints neither packages that import the etcd server
# nor the module server, whose dependencies have versions of their own.
# It also collects garbage less often, and runs a smaller sample of the slow suites. The tests leave
# a core idle for minutes, so the static checks run beside them, at the lowest priority. Those
# include go vet, so go test does not repeat it.
check: export GOGC ?= 400
check: export TESTFLAGS += -vet=off
check: ## run everything that CI runs: test with -race, lint, check-generated, check-install, test-slow
	@log=$$(mktemp); trap 'rm -f "$$log"' EXIT; status=0; \
	nice -n 19 $(MAKE) lint check-generated check-install PLATFORMS= LINTTAGS=noetcd \
		LINTED="$(filter-out server,$(PUBLIC_MODULES)) $(NO_RACE:%=test/%)" >"$$log" 2>&1 & \
	$(MAKE) test RACE=-race && $(MAKE) test-slow SEEDS=1 QUICK=1 || status=1; \
	wait $$! || status=1; cat "$$log"; exit $$status

race: ## run the tests that check omits: bench, and the slow suites with -race (20 minutes)
	cd bench && $(GOTEST) -race ./...
	cd examples && $(GOTEST) -race ./...
	cd election/kubernetes && $(GOTEST) -race ./...
	cd server && $(GOTEST) -race ./...
	cd test && $(GOTEST) -race -timeout 60m $(NO_RACE:%=./%/...)
	UNDERSTUDY_LOAD=crowded $(GOTEST) -race -timeout 60m ./replica

faults: ## inject a crash or partition at every message of each scenario, in fake time
	go -C test test -timeout 60m -v ./sim/scenario

.PHONY: partitions
partitions: ## run all 1,024 two-way and 500 one-way partitions of three replicas, the store and a client (1 minute)
	UNDERSTUDY_EVERY=1 go -C test test -count=1 -run '^TestPartitions' ./sim/scenario

simulate: SEEDS = 200
simulate: export GOGC ?= 400
simulate: ## simulate SEEDS (200) random fault schedules in virtual time; SEED=k replays one with a trace
	@dir=$$(mktemp -d); trap 'rm -rf "$$dir"' EXIT; \
	go -C test/sim/simulation test -c -o "$$dir/simulation.test" .; \
	"$$dir/simulation.test" -test.timeout 0 \
		$(if $(SEED),-test.run '^TestSeed$$' -seed $(SEED),-test.run '^TestSimulate$$' -seeds $(SEEDS)) $(SIMULATEFLAGS)

.PHONY: test-differential
test-differential: export GOGC ?= 400
test-differential: ## compare SCRIPTS (20000) new random calls with plain gRPC (13 minutes); FIRST=k sets the first seed
	@dir=$$(mktemp -d); trap 'rm -rf "$$dir"' EXIT; \
	go -C test/sim/differential test -c -o "$$dir/differential.test" .; \
	first=$(or $(FIRST),$$(date +%s)000000); echo "first seed: $$first"; \
	"$$dir/differential.test" -test.timeout 0 -test.run '^TestScripts$$' -first $$first -scripts $(or $(SCRIPTS),20000) \
		$(DIFFERENTIALFLAGS)

.PHONY: test-timers
test-timers: ## fire a million timers across a failover, and again after a drain (minutes)
	go -C test test -count=1 -parallel 1 -run 'TestManyTimers|TestPeriodicTimers' ./sim/scenario -timers 1000000

.PHONY: test-runbooks
test-runbooks: ## run the commands in the runbooks; needs etcdctl, etcdutl and jq
	go -C test test -count=1 -run TestRunbooks ./system/cli -runbooks

ETCD ?= etcd
.PHONY: test-etcd
test-etcd: ## test passwords, learners, a gateway and namespaces against the program ETCD (etcd)
	go -C test test -count=1 -v ./compat/etcdcompat -etcd $(ETCD)
	go -C test test -count=1 -run TestElectionContract ./system/e2e -etcd-latency 150ms

.PHONY: test-kubernetes
test-kubernetes: ## test the Kubernetes store and the Helm chart against a real API server; needs micromamba
	@test/compat/kubernetes/run.sh

.PHONY: test-cluster
test-cluster: ## follow the Kubernetes guide under load on four nodes (10 minutes); needs root; see test/compat/cluster
	@test/compat/cluster/run.sh $(STEPS)

.PHONY: test-shards test-shards-upgrade bench-shards
test-shards: SHARDS_TESTS = TestProcedures|TestResize
test-shards-upgrade: SHARDS_TESTS = TestUpgrade
bench-shards: SHARDS_TESTS = TestMeasure
test-shards: ## grow a service to 4 shards and shrink it to 2, while primaries and the mover are killed
test-shards-upgrade: ## upgrade SHARDS (16) shards under load, and print their costs as name=value lines; needs Linux
bench-shards: ## print the pause of a move, the cost of routing and the memory per shard as name=value lines
test-shards test-shards-upgrade bench-shards:
	@dir=$$(mktemp -d); trap 'rm -rf "$$dir"' EXIT; \
	go -C cmd/understudyctl build -tags noetcd -o "$$dir/understudyctl" . && \
	go -C test test -c -o "$$dir/shards.test" ./system/shards && \
	cd test/system/shards && "$$dir/shards.test" -test.run '$(SHARDS_TESTS)' -understudyctl "$$dir/understudyctl" \
		$(if $(SHARDS),-shards $(SHARDS))

.PHONY: test-quota
test-quota: ## fill the tables of replicas that are limited to LIMIT (128) MiB, and kill some (3 minutes); needs Linux
	go -C test test -count=1 -v ./system/quota -limit $(or $(LIMIT),128)

.PHONY: drills
drills: ## run the availability drills with real processes; DRILLS="freeze reset" selects drills
	@cd test/system/drills && go test -count=1 -timeout 30m -parallel 4 -drills "$(or $(DRILLS),all)"

.PHONY: test-network
test-network: ## run the network trials in namespaces (4 minutes); needs iproute2 and nftables; TRIALS="loss-5 …" selects trials
	@go -C test run ./system/chaos/cmd/network $(NETWORKFLAGS) $(TRIALS)

.PHONY: test-ui
test-ui: ## kill a primary under the status page; needs Node.js and CHROMIUM (/usr/bin/chromium); accepts SCREENSHOT
	cd test/compat/ui && npm install --no-package-lock --silent && SCREENSHOT=$(abspath $(SCREENSHOT)) node --test ui.test.mjs

.PHONY: record-demo
record-demo: ## record the greeter's demo as docs/demo.svg; needs Node.js
	@node tools/record-demo.mjs

explore: ## model-check small groups within MEM (4096) MiB; SCOPES="detached …" selects scopes
	go -C test run ./model/explore -mem $(MEM) $(SCOPES)
	go test -count=1 -timeout 0 -v ./replica/internal/model -full
	go -C test test -count=1 -v ./model/modelcheck/moves -full

mutants: ## disable each protocol rule and check that a test detects it; RULE="R12.3" selects rules
	go -C test run -tags mutants ./model/mutants -mem $(MEM) $(RULE)

chaos: ## kill, pause and partition real processes for DURATION (2m); SEED=k repeats a fault schedule
	@go -C test run ./system/chaos/cmd/chaos -duration $(DURATION) $(if $(SEED),-seed $(SEED)) $(CHAOSFLAGS)

soak: DURATION = 10m
soak: ## check that memory stays bounded under faults for DURATION (10m); writes docs/memory.svg
	@go -C bench run . soak -duration $(DURATION)

monitoring: ## test the alerts and the dashboard in docs/monitoring; the first build takes minutes
	cd tools/monitoring && go vet ./... && go test -count=1 ./...

flips: ## test the disk journal against every power failure, I/O error and bit flip (10 minutes)
	cd journal/disk && UNDERSTUDY_EVERY=1 go test -timeout 60m -v -run 'PowerLoss|FailedOperation|Fails|Flipped' .

.PHONY: test-clients
test-clients: ## kill 20 replicas under stock Go, Python and Node clients, nginx and HAProxy; installs them
	@test/compat/clients/run.sh

.PHONY: test-services
test-services: ## run unmodified OpenFGA, bttest and a health server through kills and restarts
	@dir=$$(mktemp -d); trap 'rm -rf "$$dir"' EXIT; \
	go -C test build -o "$$dir/etcd" ./harness/cmd/etcd && \
	go -C cmd/understudyctl build -o "$$dir/understudyctl" . && \
	UNDERSTUDY_BIN="$$dir" go -C test/compat/services test -count=1 -vet=off -v .

conformance: ## run the Connect conformance suite against a replicated service (2 minutes)
	@test/compat/conformance/run.sh $(BUF)

lint: ## run gofmt, go vet, staticcheck, buf lint and buf breaking; LINTED selects directories
	@unformatted=$$(gofmt -l .); \
	if [ -n "$$unformatted" ]; then printf 'run gofmt -w on these files:\n%s\n' "$$unformatted"; exit 1; fi
	@for m in $(LINTED); do \
		echo "lint: $$m"; \
		go -C $$m vet -tags "$(LINTTAGS)" ./...; \
		(cd $$m && $(STATICCHECK) -tags "$(LINTTAGS)" ./...); \
	done
	@$(BUF) lint
	@$(MAKE) breaking

.PHONY: vulncheck
# check omits this target, because its result changes with the database and not only with the code.
vulncheck: ## report known vulnerabilities in the public modules; needs https://vuln.go.dev, or a copy at VULNDB
	@failed=0; for m in $(PUBLIC_MODULES); do \
		echo "vulncheck: $$m"; \
		$(GOVULNCHECK) -C $$m $(if $(VULNDB),-db $(VULNDB)) ./... || failed=1; \
	done; exit $$failed

vet-examples: ## check that understudyvet reports nothing in the examples
	@dir=$$(mktemp -d); trap 'rm -rf "$$dir"' EXIT; \
	go -C cmd/understudyvet build -o "$$dir/understudyvet" .; \
	go -C examples vet -vettool="$$dir/understudyvet" ./...

breaking: ## check proto/ for wire incompatibilities; BREAKING_AGAINST=<commit> sets the baseline
	@tools/breaking.sh $(BUF)

generate: ## regenerate the Go code in proto/
	@$(BUF) generate

check-generated: ## fail if the generated code in proto/ is out of date
	@tools/check-generated.sh $(BUF)

api: ## update test/arch/testdata/api.txt after an intended change to the public API
	@go -C test test -count=1 -run '^TestAPIListingIsCurrent$$' ./arch -update

release: ## commit and tag VERSION=vX.Y.Z of the public modules; does not push
	@tools/release.sh "$(VERSION)"

check-install: ## install a trial release of HEAD from a local proxy, and cross-compile it for PLATFORMS
	@tools/check-install.sh

bench: ## run the Go benchmarks, then compare calls with plain gRPC; BENCHFLAGS="-callers 64 …"
	@go test -run '^$$' -bench . -benchtime $(BENCHTIME) ./...
	@go -C bench run . $(BENCHFLAGS)

bench-compare: ## compare the Go benchmarks with BASE=<commit> (HEAD) using benchstat; accepts COUNT, BENCH
	@BENCHTIME=$(BENCHTIME) tools/bench-compare.sh $(BENCHSTAT)

.PHONY: bench-defaults bench-readme bench-restart
bench-defaults: ## print the default configuration's ratios to hashicorp/raft as name=value lines (9 minutes)
	@go -C bench run ./slowdisk
	@go -C bench run . defaults $(BENCHFLAGS)

bench-readme: ## write the README's table and plot from FIGURES, a file with the output of bench-defaults, or a new run
	@$(if $(FIGURES),cat $(FIGURES),$(MAKE) bench-defaults) | go -C bench run . readme

bench-restart: ## print the time and memory of a restart with the longest log as name=value lines (1 minute)
	@go -C bench run . restart $(BENCHFLAGS)

bench-quick: ## print ratios to plain gRPC and hashicorp/raft as name=value lines (2 minutes)
	@go -C bench run . quick $(BENCHFLAGS)

bench-keys: ## print the cost of tables, keys and primary-only handlers as name=value lines (2 minutes)
	@go -C bench run . keys $(BENCHFLAGS)

.PHONY: bench-collections
bench-collections: ## print the cost of waiting calls, timers and indexes as name=value lines (3 minutes, 3 GB)
	@go -C bench run . collections $(BENCHFLAGS)

.PHONY: bench-stock
bench-stock: ## print a stock client's CPU per call and failover pause as name=value lines
	@go -C bench run . stock $(BENCHFLAGS)

.PHONY: bench-overload
bench-overload: ## plot goodput against open-loop load, and print the figures at 3 times the capacity (4 minutes)
	@go -C bench run . overload $(BENCHFLAGS)

.PHONY: bench-idle
bench-idle: ## print the CPU use of 1 and 50 idle groups relative to BASE=<commit> (5cf3076) as name=value lines
	@go -C bench run . idle $(if $(BASE),-base $(BASE)) $(BENCHFLAGS)

.PHONY: bench-ycsb
bench-ycsb: ## run YCSB A and B beside hashicorp/raft and etcd; writes bench/RESULTS.md and a plot (11 minutes)
	@go -C bench run . ycsb $(BENCHFLAGS)

bench-streams: ## compare streaming calls with plain gRPC (4 minutes)
	@go -C bench run . streams $(BENCHFLAGS)

bench-revisions: ## fail if calls cost more than at BASE=<commit> (HEAD) (4 minutes)
	@go -C bench run . revisions -base $(or $(BASE),HEAD) $(BENCHFLAGS)

bench-peers: ## compare with other systems by load, delay and group size; writes bench/RESULTS.md (14 minutes)
	@go -C bench run . peers $(BENCHFLAGS)

bench-passive: ## compare passive with semi-active backups; writes bench/RESULTS.md (2 minutes)
	@go -C bench run . passive -bound 2m $(BENCHFLAGS)

bench-nested: ## compare nested calls with two Raft groups; writes bench/RESULTS.md (3 minutes)
	@go -C bench run . nested -bound 3m $(BENCHFLAGS)

bench-disks: ## compare with other systems when writing to disk; writes bench/RESULTS.md (4 minutes)
	@go -C bench run . disks -bound 4m $(BENCHFLAGS)

bench-scale: ## vary sessions, groups, state size and message size; writes bench/RESULTS.md (6 minutes)
	@go -C bench run . scale $(BENCHFLAGS)

bench-failover: ## compare failover times with other systems; writes bench/RESULTS.md (22 minutes)
	@go -C bench run . failover $(BENCHFLAGS)

bench-joins: ## measure how restarted replicas rejoin; writes bench/RESULTS.md (4 minutes)
	@go -C bench run . joins $(BENCHFLAGS)

fuzz: ## run each fuzz target for FUZZTIME (10m); make test runs only the saved corpus
	@for m in $(PUBLIC_MODULES); do \
		go -C $$m test -list '^Fuzz' ./... \
		| awk '/^Fuzz/ {name[n++] = $$1} /^ok/ {for (i = 0; i < n; i++) print $$2, name[i]; n = 0}' \
		| while read -r pkg name; do \
			echo "fuzz: $$pkg $$name"; \
			go -C $$m test -run '^$$' -fuzz "^$$name\$$" -fuzztime $(FUZZTIME) "$$pkg" </dev/null; \
		done; \
	done

fuzz-keep: ## copy the decoders' fuzz corpus from Go's cache to testdata/, where make test runs it
	@cd "$$(go env GOCACHE)/fuzz/$$(go list -m)"; \
	for target in $$(find . -type d -name 'Fuzz*' -not -path './orderstate/*'); do \
		pkg="$(CURDIR)/$$(dirname "$$target")"; \
		[ -d "$$pkg" ] || continue; \
		mkdir -p "$$pkg/testdata/fuzz"; \
		cp -R "$$target" "$$pkg/testdata/fuzz/"; \
	done
