### Long tests and benchmarks; see tests/README.md

LONG_TARGETS += samples witness-model sim failovers workloads archive-sim operator mistakes stops x509 crash syscalls power-cuts bit-flips watch lock doctor \
	load soak fleet chaos chaos-control clients suites robustness fuzz bench agents cloud sweep diff compat compat-record lab-test lab-matrix \
	lab-vm lab-installers lab-podman lab-soak namespaces upstream-archive

ETCD ?=
OLD_ETCD ?=
ETCDCTL ?=
OPERATIONS ?=
PARALLEL ?=
SEEDS ?= 1000
KILLS ?= 300
CUTS ?= 10000
RESTARTS ?= 50
HAND_OVERS ?= 1000
SCENARIO ?=
MEMBERS ?= 1
SECONDS ?= 600
RUNS ?= 100
NODES ?= 5000
FLAGS ?=
STORE ?=
ELECTION_TIMEOUT ?=
# Compiled test programs of etcd, and the source tree in which they look for their fixtures.
COMMON_TESTS ?=
E2E_TESTS ?=
ROBUSTNESS_TESTS ?=
ETCD_SOURCE ?=
CLIENT ?=
PROXY ?=
OTHER ?=
OTHER_MEMBERS ?=
SEED ?=
FAULTS ?=
RATE ?=
LOGS ?= $(or $(CARGO_TARGET_DIR),target)/chaos
# A directory with etcd, etcdctl and etcdutl, and the name of their release in the compatibility corpus.
PROGRAMS ?=
RELEASE_NAME ?=
FUZZ_SECONDS ?= 600
FUZZ_TARGETS ?= $(notdir $(wildcard fuzz/corpus/*))

# The features and the wrapper of `make test`, so that all share one build.
TEST = $(CLIPPY) $(CARGO) test --quiet --workspace --features bench
# For long searches: several times faster, and still with debug assertions.
OPTIMISED = $(foreach crate,base storage core member archive,--config profile.dev.package.etcd-$(crate).opt-level=2)

## samples    run the full versions of the sampled tests that have no target of their own
samples: deps
	@packaging/deps minio
	LONG_RUN=1 MOMENTS=50 PROXY_SEEDS=0..100 $(TEST) --test it -- every_route every_moment proxy::differential \
		a_bucket_behaves an_unreadable_value
	ALL_CALLS=1 $(TEST) --lib a_single_member_migrates
	PKI_SEEDS=20 $(CARGO) test --quiet --package etcd-pki

## witness-model  check the witness's rules exhaustively, within the bounds in docs/internals/protocol.md
witness-model: deps
	WITNESS_MODEL_FULL=1 $(CARGO) test --package etcd-witness -- --nocapture

## sim        simulate $(SEEDS) clusters with faults; WITNESS=1: two members and a witness
sim: deps
	$(CARGO) test $(OPTIMISED) --quiet --test sim -- --quiet --seeds $(SEEDS) $(if $(WITNESS),--witness)

## failovers  simulate leaders that stop, crash or go silent under load, $(RUNS) times each; WITNESS=1 as for sim
failovers: deps
	$(CARGO) test $(OPTIMISED) --quiet --test sim -- --quiet --failovers $(RUNS) $(if $(WITNESS),--witness)

## workloads  compare the store with a model, with up to a million keys; WORKLOAD_SEEDS=number
workloads: export WORKLOAD_SEEDS ?= 100
workloads: deps
	$(CARGO) test --package etcd-core $(OPTIMISED) --test workloads workloads_match -- --nocapture

## archive-sim simulate the life cycles of $(SEEDS) archives, and 40 days of one with a long window
archive-sim: deps
	ARCHIVE_SEEDS=$(SEEDS) ARCHIVE_DAYS=40 $(CARGO) test $(OPTIMISED) --quiet --package etcd-archive --lib life_cycle -- --nocapture

## upstream-archive  archive and restore members of upstream etcd; UPSTREAM_ETCDS='path …' as in docs/internals/testing.md
upstream-archive: deps
	$(if $(UPSTREAM_ETCDS),,$(error set UPSTREAM_ETCDS to the paths of etcd 3.5, 3.6 and 3.7))
	@packaging/deps strace
	UPSTREAM_ETCDS='$(abspath $(UPSTREAM_ETCDS))' $(TEST) --features diff --test it -- archive::upstream v2_keys:: --test-threads 2

## operator   run, repeat, mistype and interrupt etcd cluster commands; OPERATOR_SEEDS=first..end
operator: export OPERATOR_SEEDS ?= 0..200
operator: deps
	$(TEST) --test it setup::operator -- --nocapture

## mistakes   change a setting, file, mode or address at random, and follow the check's advice; MISTAKE_SEEDS=first..end
mistakes: export MISTAKE_SEEDS ?= 0..200
mistakes: deps
	@packaging/deps network
	$(TEST) --test it setup::mistakes -- --nocapture --test-threads 1

## stops      restart a member beside slow clients and short leases; STOP_SEEDS=first..end
stops: export STOP_SEEDS ?= 0..200
stops: deps
	$(TEST) --test it stopping::sessions

## x509       compare the verdicts on $(CHAINS) generated certificate chains with Go's; SEED=number of the first
CHAINS ?= 100000
x509: deps
	@packaging/deps go
	PATH="$(abspath $(or $(CARGO_TARGET_DIR),target))/tools/go/bin:$$PATH" CI=true \
		X509_SEEDS=$(or $(SEED),0)..$$(($(or $(SEED),0) + $(CHAINS))) \
		$(CARGO) test --quiet --package etcd-platform --lib go_library -- --nocapture

## stores     test the archive and the witness with Azurite and with Ceph's gateway; needs root and npm
stores: deps
	@packaging/deps stores
	$(TEST) --test it --no-run
	tests/stores env $(TEST) --offline --test it --

## crash      kill a member $(KILLS) times under load from 64 writers; nothing may be lost
crash: deps
	$(BUILD_RELEASE) etcd
	$(TEST) --test crash -- --kills $(KILLS) --writers 64 --binary $(RELEASE)/etcd

## syscalls   fail each file system call in turn, and stop during downgrades; SCENARIO=name, OLD_ETCD=path of etcd 3.6
syscalls: deps
	$(TEST) --test syscalls -- --all --nocapture --test-threads 1 --stops 100 \
		$(if $(OLD_ETCD),--older $(abspath $(OLD_ETCD))) $(SCENARIO)

## power-cuts simulate $(CUTS) power failures with log and database; synced data must survive
power-cuts: deps
	POWER_CUTS=$(CUTS) $(CARGO) test $(OPTIMISED) --quiet --package etcd-storage --lib -- power_cut a_failing_call --nocapture

## bit-flips  flip every bit and destroy every block of a small log and database; no result may be wrong
bit-flips: deps
	FLIP_EVERY=1 $(CARGO) test $(OPTIMISED) --quiet --package etcd-storage --lib -- every_flipped_bit every_lost_block --nocapture

## watch      test etcdctl watch across $(RESTARTS) restarts of the server (or of ETCD=path)
watch: deps
	$(BUILD_RELEASE) etcd etcdctl
	$(TEST) --test ctl -- watch --restarts $(RESTARTS) \
		--etcdctl $(RELEASE)/etcdctl --server $(or $(ETCD),$(RELEASE)/etcd)

## lock       test etcdctl lock with $(HAND_OVERS) changes of the holder, and with holders that are killed or lose the lock
lock: deps
	$(BUILD_RELEASE) etcd etcdctl
	$(TEST) --test ctl -- lock --hand-overs $(HAND_OVERS) \
		--etcdctl $(RELEASE)/etcdctl --server $(or $(ETCD),$(RELEASE)/etcd)
	LOCK_DEFAULT_TIMEOUTS=1 $(CARGO) test --quiet --package etcd-api --lib two_thousand_waiters

## doctor     test every finding of etcdctl doctor
doctor: deps
	$(TEST) --test ctl -- doctor

## load       test the server (or ETCD=path) with etcd's Go client; SCENARIO=name, steady load for $(SECONDS) s;
##            PROXY=path of another gRPC proxy, OTHER=path for one member of Failover
load: deps
ifeq ($(SCENARIO),Faults)
	$(MAKE) chaos OUTAGES=1 AUTH=no LEASES=0
else
	@packaging/deps load
	@packaging/deps minio
	$(if $(ETCD),,$(BUILD_RELEASE))
	cd tests/load && go test -count=1 -v -timeout 3h -run 'Test$(SCENARIO)' -skip TestSoak . \
		-etcd $(abspath $(or $(ETCD),$(RELEASE)/etcd)) -seconds $(SECONDS) \
		$(if $(PROXY),-proxy $(abspath $(PROXY))) $(if $(OTHER),-other $(abspath $(OTHER)))
endif

## soak       churn clusters of this tree (or PROGRAMS=directory) for an hour or SECONDS; nothing may keep growing
SAMPLES ?= $(or $(CARGO_TARGET_DIR),target)/soak.tsv
soak: deps
	@packaging/deps load
	$(if $(PROGRAMS),,$(BUILD_RELEASE) etcd)
	mkdir -p $(dir $(SAMPLES))
	cd tests/load && go test -count=1 -v -timeout 0 -run 'TestGrowth|TestSoak' . -etcd $(abspath $(or $(PROGRAMS),$(RELEASE))/etcd) \
		-seconds $(if $(filter file,$(origin SECONDS)),3600,$(SECONDS)) -samples $(abspath $(SAMPLES))

## fleet      send the load of $(NODES) Kubernetes nodes to one and three members, with maintenance, and check the watches;
##            needs root; NODES=number, MEMBERS=1 or 3, ETCD=path for comparison, FLAGS=-help lists the flags
FLEET = $(abspath $(or $(CARGO_TARGET_DIR),target)/fleet)
fleet: deps
	@packaging/deps load
	$(BUILD_RELEASE) etcd
	cd tests/fleet && go build -buildvcs=false -o $(FLEET)/fleet
	status=0; for members in $(if $(filter file,$(origin MEMBERS)),1 3,$(MEMBERS)); do \
		$(FLEET)/fleet -dir $(FLEET) -nodes $(NODES) -members $$members $(FLAGS) \
			ours=$(RELEASE)/etcd $(if $(ETCD),etcd=$(ETCD)) || status=1; \
	done; exit $$status

## chaos      inject faults into clusters of the server (or ETCD=path) for $(SECONDS) s, and check their histories; needs root;
##            OTHER=path, SEED=number, MEMBERS=3,5, WITNESS=1, STORE=gcs; see docs/internals/chaos.md
TEST_STORE = $(abspath $(or $(CARGO_TARGET_DIR),target)/tools/store)
chaos: deps
	$(if $(STORE),$(if $(and $(WITNESS),$(filter s3 gcs azure r2,$(STORE))),,$(error STORE needs WITNESS=1, and is s3, gcs, azure or r2)))
	@packaging/deps chaos
	$(if $(STORE),cd tests/object-store && go build -buildvcs=false -o $(TEST_STORE),$(if $(WITNESS),@packaging/deps minio))
	$(if $(ETCD),,$(BUILD_RELEASE) etcd etcdctl)
	cd tests/object-store && go test .
	cd tests/chaos && go test . && go run . -etcd $(abspath $(or $(ETCD),$(RELEASE)/etcd)) -other '$(abspath $(OTHER))' \
		-seconds $(SECONDS) -logs $(abspath $(LOGS)) $(if $(SEED),-seed $(SEED)) $(if $(RATE),-rate $(RATE)) \
		$(if $(filter file,$(origin MEMBERS)),,-members $(MEMBERS)) $(if $(FAULTS),-faults $(FAULTS)) \
		$(if $(OTHER_MEMBERS),-other-members $(OTHER_MEMBERS)) $(if $(ELECTION_TIMEOUT),-election-timeout $(ELECTION_TIMEOUT)) \
		$(if $(STORE),-store $(TEST_STORE) -store-profile $(STORE),$(if $(WITNESS),-minio $(MINIO))) \
		$(if $(AUTH),-auth $(AUTH)) $(if $(LEASES),-leases $(LEASES)) \
		$(if $(OUTAGES),-outages)

## chaos-control run the same fault schedules on the server (or ETCD=path) and on upstream etcd at CONTROL=path; needs root;
##            SCHEDULES=1-150, JOBS=4
chaos-control: deps
	$(if $(CONTROL),,$(error set CONTROL to the path of upstream etcd))
	@packaging/deps chaos
	$(if $(ETCD),,$(BUILD_RELEASE) etcd etcdutl)
	cd tests/chaos && go test . && go run . -etcd $(abspath $(or $(ETCD),$(RELEASE)/etcd)) -control $(abspath $(CONTROL)) \
		-logs $(abspath $(LOGS)) $(if $(SCHEDULES),-schedules $(SCHEDULES)) $(if $(JOBS),-jobs $(JOBS))

## clients    test the server (or ETCD=path) with clients of other languages, old clients, Patroni and Kubernetes;
##            CLIENT=name, THROUGH=gateway or grpc-proxy, PROXY=path of another etcd for that
clients: deps
	@packaging/deps clients $(CLIENT)
	$(if $(ETCD),,$(BUILD_RELEASE) etcd)
	tests/clients/run --etcd $(or $(ETCD),$(RELEASE)/etcd) \
		--libraries $(or $(CARGO_TARGET_DIR),target)/clients $(if $(THROUGH),--through $(THROUGH)) \
		$(if $(PROXY),--proxy $(PROXY)) $(CLIENT)

## namespaces delete and restore objects under a Kubernetes control plane on the server (or ETCD=path);
##            NAMESPACE_SEEDS=first..end, NAMESPACE_SCALE=factor, ETCDCTL=path, KUBERNETES=directory of its programs
NAMESPACE_SEEDS ?= 0..12
NAMESPACE_SCALE ?= 1
namespaces: deps
	@packaging/deps namespaces
	$(if $(and $(ETCD),$(ETCDCTL)),,$(BUILD_RELEASE) etcd etcdctl etcdutl)
	tests/namespaces/run --etcd $(or $(ETCD),$(RELEASE)/etcd) --etcdctl $(or $(ETCDCTL),$(RELEASE)/etcdctl) \
		--kubernetes $(or $(KUBERNETES),$(or $(CARGO_TARGET_DIR),target)/tools/control-plane/bin) --seeds $(NAMESPACE_SEEDS) \
		--scale $(NAMESPACE_SCALE)

# $(call upstream,DIRECTORY,PROGRAM): a command that runs one of etcd's test programs with our debug build.
upstream = cd $(if $(ETCD_SOURCE),$(abspath $(ETCD_SOURCE))/tests/$(1),.) && \
	$(abspath $(2)) -bin-dir $(abspath $(or $(CARGO_TARGET_DIR),target)/debug)
# $(call programs,PATHS,VARIABLES): stops before the build unless there are paths, and all exist.
programs = $(if $(strip $(1)),,$(error set $(2) to the path of a compiled test program of etcd; ETCD_SOURCE is only \
	its working directory. See docs/internals/testing.md))$(foreach path,$(1),$(if $(wildcard $(path)),,$(error $(path) does not exist)))

## suites     run etcd's compiled tests COMMON_TESTS=path and E2E_TESTS=path in ETCD_SOURCE=path; SCENARIO=name
# The two skipped tests panic when they fail, which would end the run.
SUITE_FLAGS = -test.v -test.timeout 2h -test.run 'Test$(SCENARIO)' \
	-test.skip 'TestEtctlutlMigrate|TestHTTPLivezReadyzHandler/slow_buffer_write_back_with_auth_enabled'
suites: deps
	$(call programs,$(COMMON_TESTS) $(E2E_TESTS),COMMON_TESTS or E2E_TESTS)
	$(CARGO) build --profile test --features failpoints --bins
	failed=0; \
	$(if $(COMMON_TESTS),($(call upstream,common,$(COMMON_TESTS)) $(SUITE_FLAGS)) || failed=1;) \
	$(if $(E2E_TESTS),($(call upstream,e2e,$(E2E_TESTS)) $(SUITE_FLAGS)) || failed=1;) \
	exit $$failed

## robustness run etcd's compiled tests ROBUSTNESS_TESTS=path in ETCD_SOURCE=path $(RUNS) times; SCENARIO=name
robustness: deps
	$(call programs,$(ROBUSTNESS_TESTS),ROBUSTNESS_TESTS)
	$(CARGO) build --profile test --features failpoints --bin etcd --bin etcdctl
	$(call upstream,robustness,$(ROBUSTNESS_TESTS)) -test.count $(RUNS) -test.timeout 24h \
		-test.run 'TestRobustness/$(SCENARIO)'

## fuzz       fuzz every decoder for $(FUZZ_SECONDS) s; needs a nightly toolchain
fuzz: deps
	@packaging/deps fuzz
	cp Cargo.lock fuzz/
	for target in $(FUZZ_TARGETS); do \
		mkdir -p fuzz/target/found/$$target && \
		$(CARGO) +nightly fuzz run --sanitizer none $$target fuzz/target/found/$$target fuzz/corpus/$$target -- \
			-max_total_time=$(FUZZ_SECONDS) -max_len=65536 -timeout=30 || exit 1; \
	done

## bench      compare with ETCD=path and ETCDCTL=path on this disk, or only measure ours; clusters with MEMBERS=3
bench: deps cloud agents sweep
	$(BUILD_RELEASE)
	$(BUILD_RELEASE) --features=bench etcd-bench
	$(RELEASE)/etcd-bench compare --ours $(RELEASE)/etcd $(if $(ETCD),--etcd $(ETCD)) --members $(MEMBERS)
	$(RELEASE)/etcd-bench client --ours $(RELEASE)/etcdctl --server $(or $(ETCD),$(RELEASE)/etcd) \
		$(if $(ETCDCTL),--etcdctl $(ETCDCTL))
	$(RELEASE)/etcd-bench proxy --ours $(RELEASE)/etcd --server $(RELEASE)/etcd $(if $(ETCD),--etcd $(ETCD))

## sweep      the part of bench with many short workloads; SCALE=10 adds ten times the data; SCENARIO=pattern, ROUNDS=number,
##            CHART=file.svg
sweep: deps
	@packaging/deps load
	$(if $(PROGRAMS),,$(BUILD_RELEASE) etcd)
	mkdir -p $(or $(CARGO_TARGET_DIR),target)
	go -C tests/sweep run . -dir $(abspath $(or $(CARGO_TARGET_DIR),target)) -scale $(or $(SCALE),1) -rounds $(or $(ROUNDS),1) \
		$(if $(filter sweep,$(MAKECMDGOALS)),$(if $(SCENARIO),-only '$(SCENARIO)')) $(if $(CHART),-chart $(abspath $(CHART))) \
		ours=$(abspath $(or $(PROGRAMS),$(RELEASE)))/etcd $(if $(ETCD),etcd=$(abspath $(ETCD)))

## agents     the part of bench with $(AGENTS) clients, each with a connection, a lease and a watch; SCENARIO=Cluster, Proxy,
##            Passwords or JSON; half of them freeze for FREEZE=duration
AGENTS ?= 5000
agents: deps
	@packaging/deps load
	$(BUILD_RELEASE) etcd
	cd tests/load && go test -count=1 -v -timeout 1h -run 'TestAgents/$(or $(SCENARIO),TLS)' -etcd $(abspath $(RELEASE)/etcd) \
		-agents $(AGENTS) -freeze $(or $(FREEZE),0) $(if $(ETCD),-other $(abspath $(ETCD)))

## cloud      the part of bench with three members, TLS, slow disks and network delay, and with leaders that fail
cloud: deps
	@packaging/deps load
	$(BUILD_RELEASE) etcd
	cd tests/load && go test -count=1 -timeout 1h -run TestCloud -etcd $(abspath $(RELEASE)/etcd) \
		$(if $(ETCD),-other $(abspath $(ETCD)))

## diff       compare responses and state with ETCD=path; OLD_ETCD=path, SEEDS=number; see docs/internals/differential-testing.md
diff: deps
	@packaging/deps load
	@packaging/deps nginx
	$(if $(PROGRAMS),,$(BUILD_RELEASE))
	ETCD='$(abspath $(ETCD))' OURS=$(abspath $(or $(PROGRAMS),$(RELEASE)))/etcd PATH="$$PATH:/usr/sbin" \
		$(CARGO) test --quiet --features diff --test it routes::surface -- --nocapture
	cd tests/diff && CGO_ENABLED=0 go run . -etcd '$(abspath $(ETCD))' -old '$(abspath $(OLD_ETCD))' \
		-programs $(abspath $(or $(PROGRAMS),$(RELEASE))) -logs $(abspath $(or $(CARGO_TARGET_DIR),target)/diff) \
		$(if $(filter file,$(origin SEEDS)),,-seeds $(SEEDS)) $(if $(SEED),-seed $(SEED)) \
		$(if $(OPERATIONS),-operations $(OPERATIONS)) $(if $(PARALLEL),-parallel $(PARALLEL))

## compat     check this tree, or PROGRAMS=directory, against the compatibility corpus
compat: deps
	COMPAT_PROGRAMS="$(PROGRAMS)" $(TEST) --test compat

## compat-record  add PROGRAMS=directory to the compatibility corpus as RELEASE_NAME=name
compat-record: deps
	$(if $(and $(PROGRAMS),$(RELEASE_NAME)),,$(error Set PROGRAMS and RELEASE_NAME))
	COMPAT_PROGRAMS="$(PROGRAMS)" COMPAT_RECORD="$(RELEASE_NAME)" \
		$(TEST) --test compat -- --nocapture --test-threads=1

## lab-test   test the packages in $(PACKAGES) on booted machines; needs root and systemd-nspawn. PART=name runs one of
##            the parts that `tests/lab/run parts` lists, and ROOTS=bookworm only one release of Debian
lab-test: deps
	@packaging/deps lab
	@packaging/deps dist
	@packaging/deps minio
	@packaging/deps mdbook
	$(BUILD_RELEASE) --features=bench etcd-bench
	PACKAGES=$(PACKAGES) ETCD_BENCH=$(RELEASE)/etcd-bench tests/lab/run part $(PART)

## lab-soak   run all features at once on those packages, with faults, for two hours or SECONDS; needs root, and the previous
##            release in FORMER_PACKAGES=directory
lab-soak:
	@packaging/deps lab
	@packaging/deps load
	@packaging/deps minio
	PACKAGES=$(PACKAGES) $(if $(filter file,$(origin SECONDS)),,LAB_SOAK_SECONDS=$(SECONDS)) tests/lab/run soak

## lab-matrix install, upgrade, roll back and interrupt those packages with each kind of configuration; needs root, and the previous
##            release in FORMER_PACKAGES=directory; SCENARIO=cell
lab-matrix:
	@packaging/deps lab
	@packaging/deps packages
	PACKAGES=$(PACKAGES) tests/lab/run matrix $(SCENARIO)

## lab-vm     test them on a virtual machine with SELinux, power failures and a kubelet; needs root; SCENARIO=name
## lab-podman test the image and the Containerfile with Podman; needs root
lab-vm lab-podman: lab-%:
	@packaging/deps $*
	PACKAGES=$(PACKAGES) tests/lab/$* test $(SCENARIO)

## lab-installers  run the playbooks in the checkouts KUBESPRAY and AUTOBASE, starting from the etcd in UPSTREAM; needs root
lab-installers:
	@packaging/deps lab
	PACKAGES=$(PACKAGES) tests/lab/installers $(SCENARIO)
