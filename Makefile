# The project's commands. `make run` and `make test` only need a Rust toolchain and make; as root, they install the rest.

CARGO ?= cargo
PREFIX ?= /usr
DESTDIR ?=
DATA_DIR ?= default.etcd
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
CRATE ?=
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

BINARIES = etcd etcdctl etcdutl
RELEASE = $(or $(CARGO_TARGET_DIR),target)/release
# Quotes for the shell, which asks for the options only if there is something to build.
BUILD_RELEASE = RUSTFLAGS="$(RUSTFLAGS) $$(packaging/profile flags)" CARGO='$(CARGO)' packaging/build
# For long searches: several times faster, and still with debug assertions.
OPTIMISED = $(foreach crate,base storage core member archive,--config profile.dev.package.etcd-$(crate).opt-level=2)
# Directory from which `install` takes the binaries; set it to use existing ones.
ETCD_BINARIES ?= $(RELEASE)
ASSETS = $(or $(CARGO_TARGET_DIR),target)/assets

# An object store for tests.
MINIO ?= $(abspath $(or $(CARGO_TARGET_DIR),target)/tools/minio/bin/minio)
export MINIO

# Directories used by `install`, for systems with a different layout.
SYSCONF_DIR ?= /etc
LIBEXEC_DIR ?= $(PREFIX)/libexec/etcd
UNIT_DIR ?= $(PREFIX)/lib/systemd/system
SYSUSERS_DIR ?= $(PREFIX)/lib/sysusers.d
TMPFILES_DIR ?= $(PREFIX)/lib/tmpfiles.d
CATALOG_DIR ?= $(PREFIX)/lib/systemd/catalog
MAN_DIR ?= $(PREFIX)/share/man
SHARE_DIR ?= $(PREFIX)/share/etcd
DOC_DIR ?= $(PREFIX)/share/doc/etcd-server
BASH_COMPLETION_DIR ?= $(PREFIX)/share/bash-completion/completions
ZSH_COMPLETION_DIR ?= $(PREFIX)/share/zsh/site-functions
FISH_COMPLETION_DIR ?= $(PREFIX)/share/fish/vendor_completions.d
# The output of `make manual`, if `install` should install the site beside the Markdown pages.
ETCD_MANUAL ?=
# yes: also install settings that require systemd 254 or newer.
SYSTEMD_254 ?= no

.PHONY: help run cluster build release profile test check lint fmt sim failovers workloads witness-model archive-sim operator x509 crash syscalls power-cuts bit-flips watch lock doctor load soak fleet chaos chaos-control clients suites robustness fuzz bench agents cloud diff compat compat-record reference manual install ci packages dist dist-test lab-test lab-matrix lab-vm lab-podman lab-installers deps clean

help:
	@sed -n 's/^## //p' $(MAKEFILE_LIST)

## run        start a member on the default ports, data in $(DATA_DIR)
run: deps
	$(CARGO) run --bin etcd -- --data-dir $(DATA_DIR)

## cluster    start three members on this machine, data in ./cluster.etcd
cluster: deps
	$(CARGO) build --bin etcd --bin etcdctl
	@packaging/cluster $(or $(CARGO_TARGET_DIR),target)/debug

## test       run all tests and most linters, and list those that this machine cannot run
test: deps
	@CARGO='$(CARGO)' tests/run

## check      quick loop: formatting, clippy, library tests without the searches, and tidy; CRATE=core checks only etcd-core
# The features and the wrapper of `make test`, so that both share one build.
SELECTED = $(if $(CRATE),--package etcd-$(CRATE),--workspace --features bench --test tidy)
# Parts of the names of model checks, simulations and sweeps.
SLOW_TESTS = the_rules_hold life_cycle it_catches tests::model:: fuzz:: go_library tests::clients:: permissions_match \
	power_cut tests::crash:: tests::corruption:: lost_blocks migration::tests:: no_interruption
check: deps
	$(CARGO) fmt $(if $(CRATE),$(SELECTED),--all) --check
	RUSTC_WORKSPACE_WRAPPER='$(CURDIR)/tests/clippy' $(CARGO) test $(SELECTED) --quiet --lib -- $(addprefix --skip ,$(SLOW_TESTS))

## lint       run rustfmt, clippy, rustdoc and the linters of other languages
# With --examples, rustdoc gets the same dependency features as clippy, and reuses what clippy has checked.
lint: deps
	$(CARGO) fmt --all --check
	tests/lint
	$(CARGO) clippy --workspace --all-targets --all-features -- -D warnings
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" $(CARGO) doc --workspace --all-features --lib --examples \
		--no-deps --document-private-items --keep-going --quiet

## fmt        format the sources
fmt:
	$(CARGO) fmt --all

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

## archive-sim simulate the life cycles of $(SEEDS) archives
archive-sim: deps
	ARCHIVE_SEEDS=$(SEEDS) $(CARGO) test $(OPTIMISED) --quiet --package etcd-archive --lib life_cycle -- --nocapture

## operator   run, repeat, mistype and interrupt etcd cluster commands; OPERATOR_SEEDS=first..end
operator: export OPERATOR_SEEDS ?= 0..200
operator: deps
	$(CARGO) test --quiet --test it setup::operator -- --nocapture

## x509       compare the verdicts on $(CHAINS) generated certificate chains with Go's; SEED=number of the first
CHAINS ?= 100000
x509: deps
	@packaging/deps go
	PATH="$$PATH:$(abspath $(or $(CARGO_TARGET_DIR),target))/tools/go/bin" CI=true \
		X509_SEEDS=$(or $(SEED),0)..$$(($(or $(SEED),0) + $(CHAINS))) \
		$(CARGO) test --quiet --package etcd-platform --lib go_library -- --nocapture

## crash      kill a member $(KILLS) times under load from 64 writers; nothing may be lost
crash: deps
	$(BUILD_RELEASE) etcd
	$(CARGO) test --quiet --test crash -- --kills $(KILLS) --writers 64 --binary $(RELEASE)/etcd

## syscalls   fail each file system call in turn, and stop during downgrades; SCENARIO=name, OLD_ETCD=path of etcd 3.6
syscalls: deps
	$(CARGO) test --quiet --test syscalls -- --all --nocapture --test-threads 1 --stops 100 \
		$(if $(OLD_ETCD),--older $(abspath $(OLD_ETCD))) $(SCENARIO)

## power-cuts simulate $(CUTS) power failures with log and database; synced data must survive
power-cuts: deps
	POWER_CUTS=$(CUTS) $(CARGO) test --quiet --package etcd-storage --lib power_cut -- --nocapture

## bit-flips  flip every bit and destroy every block of a small log and database; no result may be wrong
bit-flips: deps
	FLIP_EVERY=1 $(CARGO) test --quiet --package etcd-storage --lib -- every_flipped_bit every_lost_block --nocapture

## watch      test etcdctl watch across $(RESTARTS) restarts of the server (or of ETCD=path)
watch: deps
	$(BUILD_RELEASE) etcd etcdctl
	$(CARGO) test --quiet --test ctl -- watch --restarts $(RESTARTS) \
		--etcdctl $(RELEASE)/etcdctl --server $(or $(ETCD),$(RELEASE)/etcd)

## lock       test etcdctl lock with $(HAND_OVERS) changes of the holder, and with killed holders
lock: deps
	$(BUILD_RELEASE) etcd etcdctl
	$(CARGO) test --quiet --test ctl -- lock --hand-overs $(HAND_OVERS) \
		--etcdctl $(RELEASE)/etcdctl --server $(or $(ETCD),$(RELEASE)/etcd)
	LOCK_DEFAULT_TIMEOUTS=1 $(CARGO) test --quiet --package etcd-api --lib two_thousand_waiters

## doctor     test every finding of etcdctl doctor
doctor: deps
	$(CARGO) test --quiet --test ctl -- doctor

## load       test the server (or ETCD=path) with etcd's Go client; SCENARIO=name, steady load for $(SECONDS) s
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
##            needs root; NODES=number, MEMBERS=1 or 3, ETCD=path for comparison, FLAGS as in docs/internals/testing.md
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
##            OTHER=path, SEED=number, MEMBERS=3,5, WITNESS=1, STORE=gcs and more in docs/internals/chaos.md
TEST_STORE = $(abspath $(or $(CARGO_TARGET_DIR),target)/tools/store)
chaos: deps
	$(if $(STORE),$(if $(and $(WITNESS),$(filter s3 gcs azure r2,$(STORE))),,$(error STORE needs WITNESS=1, and is s3, gcs, azure or r2)))
	@packaging/deps chaos
	$(if $(STORE),cd tests/store && go build -buildvcs=false -o $(TEST_STORE),$(if $(WITNESS),@packaging/deps minio))
	$(if $(ETCD),,$(BUILD_RELEASE) etcd etcdctl)
	cd tests/store && go test .
	cd tests/chaos && go test . && go run . -etcd $(abspath $(or $(ETCD),$(RELEASE)/etcd)) -other '$(abspath $(OTHER))' \
		-seconds $(SECONDS) -logs $(abspath $(LOGS)) $(if $(SEED),-seed $(SEED)) $(if $(RATE),-rate $(RATE)) \
		$(if $(filter file,$(origin MEMBERS)),,-members $(MEMBERS)) $(if $(FAULTS),-faults $(FAULTS)) \
		$(if $(OTHER_MEMBERS),-other-members $(OTHER_MEMBERS)) $(if $(ELECTION_TIMEOUT),-election-timeout $(ELECTION_TIMEOUT)) \
		$(if $(STORE),-store $(TEST_STORE) -store-profile $(STORE),$(if $(WITNESS),-minio $(MINIO))) \
		$(if $(LAG_ONLY_TESTED),-lag-only-tested) $(if $(AUTH),-auth $(AUTH)) $(if $(LEASES),-leases $(LEASES)) \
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
	$(CARGO) build --features failpoints --bins
	failed=0; \
	$(if $(COMMON_TESTS),($(call upstream,common,$(COMMON_TESTS)) $(SUITE_FLAGS)) || failed=1;) \
	$(if $(E2E_TESTS),($(call upstream,e2e,$(E2E_TESTS)) $(SUITE_FLAGS)) || failed=1;) \
	exit $$failed

## robustness run etcd's compiled tests ROBUSTNESS_TESTS=path in ETCD_SOURCE=path $(RUNS) times; SCENARIO=name
robustness: deps
	$(call programs,$(ROBUSTNESS_TESTS),ROBUSTNESS_TESTS)
	$(CARGO) build --features failpoints --bin etcd --bin etcdctl
	$(call upstream,robustness,$(ROBUSTNESS_TESTS)) -test.count $(RUNS) -test.timeout 24h \
		-test.run 'TestRobustness/$(SCENARIO)'

## fuzz       fuzz every decoder for $(FUZZ_SECONDS) s; needs a nightly toolchain
fuzz: deps
	@packaging/deps fuzz
	for target in $(FUZZ_TARGETS); do \
		mkdir -p fuzz/target/found/$$target && \
		$(CARGO) +nightly fuzz run --sanitizer none $$target fuzz/target/found/$$target fuzz/corpus/$$target -- \
			-max_total_time=$(FUZZ_SECONDS) -max_len=65536 -timeout=30 || exit 1; \
	done

## bench      compare with ETCD=path and ETCDCTL=path on this disk, or only measure ours; clusters with MEMBERS=3
bench: deps cloud agents
	$(BUILD_RELEASE)
	$(BUILD_RELEASE) --features=bench etcd-bench
	$(RELEASE)/etcd-bench compare --ours $(RELEASE)/etcd $(if $(ETCD),--etcd $(ETCD)) --members $(MEMBERS)
	$(RELEASE)/etcd-bench client --ours $(RELEASE)/etcdctl --server $(or $(ETCD),$(RELEASE)/etcd) \
		$(if $(ETCDCTL),--etcdctl $(ETCDCTL))
	$(RELEASE)/etcd-bench proxy --ours $(RELEASE)/etcd --server $(RELEASE)/etcd $(if $(ETCD),--etcd $(ETCD))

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

## diff       compare responses and state with ETCD=path; OLD_ETCD=path, SEEDS=number and more in docs/internals/differential-testing.md
diff: deps
	@packaging/deps load
	@packaging/deps nginx
	$(if $(PROGRAMS),,$(BUILD_RELEASE) etcd etcdutl)
	ETCD='$(abspath $(ETCD))' OURS=$(abspath $(or $(PROGRAMS),$(RELEASE)))/etcd PATH="$$PATH:/usr/sbin" \
		$(CARGO) test --quiet --features diff --test it routes::surface -- --nocapture
	cd tests/diff && CGO_ENABLED=0 go run . -etcd '$(abspath $(ETCD))' -old '$(abspath $(OLD_ETCD))' \
		-programs $(abspath $(or $(PROGRAMS),$(RELEASE))) -logs $(abspath $(or $(CARGO_TARGET_DIR),target)/diff) \
		$(if $(filter file,$(origin SEEDS)),,-seeds $(SEEDS)) $(if $(SEED),-seed $(SEED)) \
		$(if $(OPERATIONS),-operations $(OPERATIONS)) $(if $(PARALLEL),-parallel $(PARALLEL))

## compat     check this tree, or PROGRAMS=directory, against the compatibility corpus
compat: deps
	COMPAT_PROGRAMS="$(PROGRAMS)" $(CARGO) test --quiet --workspace --test compat

## compat-record  add PROGRAMS=directory to the compatibility corpus as RELEASE_NAME=name
compat-record: deps
	$(if $(and $(PROGRAMS),$(RELEASE_NAME)),,$(error Set PROGRAMS and RELEASE_NAME))
	COMPAT_PROGRAMS="$(PROGRAMS)" COMPAT_RECORD="$(RELEASE_NAME)" \
		$(CARGO) test --quiet --workspace --test compat -- --nocapture --test-threads=1

## build      build the programs into target/debug
build: deps
	$(CARGO) build

## release    build the optimised programs, which install takes; needs several minutes
release: deps
	$(BUILD_RELEASE)

## profile    find out which code is used most, for faster releases; before each release, and for each new compiler
profile: deps
	@packaging/deps load
	$(BUILD_RELEASE) --features=bench etcd-bench
	packaging/profile record $(RELEASE)/etcd-bench

## reference  regenerate docs/reference
reference: build
	@packaging/deps python
	packaging/reference $(or $(CARGO_TARGET_DIR),target)/debug

## manual     build the manual as a site with search into $(MANUAL)
MANUAL ?= $(or $(CARGO_TARGET_DIR),target)/manual
manual:
	packaging/manual html $(MANUAL)
	@echo "Open $(MANUAL)/index.html"

## install    install the release under $(DESTDIR); existing settings are kept
install:
	for binary in $(BINARIES); do \
		install -D -m 0755 $(ETCD_BINARIES)/$$binary $(DESTDIR)$(PREFIX)/bin/$$binary || exit 1; \
	done
	packaging/assets $(or $(ETCD_NATIVE_BINARIES),$(ETCD_BINARIES)) $(ASSETS)
	install -D -m 0755 -t $(DESTDIR)$(LIBEXEC_DIR) packaging/etcd-backup packaging/etcd-backup-setup
	sed -i 's|/usr/bin/|$(PREFIX)/bin/|' $(DESTDIR)$(LIBEXEC_DIR)/etcd-backup $(DESTDIR)$(LIBEXEC_DIR)/etcd-backup-setup
	install -d $(DESTDIR)$(UNIT_DIR) $(DESTDIR)$(DOC_DIR)
	for unit in etcd.service etcd@.service etcd.socket etcd-backup.service etcd-backup.timer \
		etcd-backup-boot.service etcd-backup-now.service etcd-archive-verify.service etcd-archive-verify.timer \
		etcd-gateway.service etcd-grpc-proxy.service etcd-pki.service etcd-directories.service; do \
		sed -e 's|/usr/bin/etcd |$(PREFIX)/bin/etcd |' -e 's|/usr/libexec/etcd/|$(LIBEXEC_DIR)/|' \
			systemd/$$unit > $(DESTDIR)$(UNIT_DIR)/$$unit && \
		chmod 0644 $(DESTDIR)$(UNIT_DIR)/$$unit || exit 1; \
	done
	ln -sfn /etc/systemd/system/etcd-backup.service.d $(DESTDIR)$(UNIT_DIR)/etcd-backup-now.service.d
	ln -sfn /etc/systemd/system/etcd-backup.service.d $(DESTDIR)$(UNIT_DIR)/etcd-archive-verify.service.d
	install -D -m 0644 systemd/etcd-archive-verify.conf $(DESTDIR)$(UNIT_DIR)/etcd-archive-.service.d/zz-commands.conf
	sed -i 's|/usr/libexec/etcd/|$(LIBEXEC_DIR)/|' $(DESTDIR)$(UNIT_DIR)/etcd-archive-.service.d/zz-commands.conf
	[ "$(SYSTEMD_254)" != yes ] || for unit in etcd.service etcd@.service; do \
		install -D -m 0644 systemd/etcd-systemd254.conf \
			$(DESTDIR)$(UNIT_DIR)/$$unit.d/10-systemd254.conf || exit 1; \
	done
	install -D -m 0644 systemd/etcd.sysusers $(DESTDIR)$(SYSUSERS_DIR)/etcd.conf
	install -D -m 0644 systemd/etcd.tmpfiles $(DESTDIR)$(TMPFILES_DIR)/etcd.conf
	install -D -m 0644 systemd/etcd.catalog $(DESTDIR)$(CATALOG_DIR)/etcd.catalog
	install -D -m 0644 systemd/etcd.tmpfiles $(DESTDIR)$(SHARE_DIR)/tmpfiles.conf
	install -m 0644 systemd/50-hardening.conf $(DESTDIR)$(SHARE_DIR)/
	for sample in config/etcd.conf packaging/backup.conf packaging/gateway.conf packaging/grpc-proxy.conf; do \
		shared=$(DESTDIR)$(SHARE_DIR)/$${sample##*/}; \
		settings=$(DESTDIR)$(SYSCONF_DIR)/etcd/$${sample#packaging/}; \
		if [ ! -L $$settings ] && cmp -s $$shared $$settings; then rm $$settings; fi; \
		install -m 0644 $$sample $$shared && \
		case $$sample in */backup.conf) mode=0600 ;; *) mode=0640 ;; esac && \
		{ [ -e $$settings ] || install -D -m $$mode $$sample $$settings; } || exit 1; \
	done
	packaging/manual markdown $(DESTDIR)$(DOC_DIR)
	$(if $(ETCD_MANUAL),umask 022 && cp -rT --no-preserve=mode $(ETCD_MANUAL) $(DESTDIR)$(DOC_DIR)/html)
	install -m 0644 config/etcd.conf.yml $(DESTDIR)$(DOC_DIR)/
	install -D -m 0644 -t $(DESTDIR)$(DOC_DIR)/monitoring packaging/monitoring/etcd.rules.yml \
		packaging/monitoring/etcd.dashboard.json
	for page in etcd.8 etcd-gateway.8 etcd-grpc-proxy.8 etcd.conf.5 etcdctl.1 etcdutl.1; do \
		install -D -m 0644 $(ASSETS)/$$page $(DESTDIR)$(MAN_DIR)/man$${page##*.}/$$page || exit 1; \
	done
	for binary in $(BINARIES); do \
		install -D -m 0644 $(ASSETS)/$$binary.bash $(DESTDIR)$(BASH_COMPLETION_DIR)/$$binary && \
		install -D -m 0644 $(ASSETS)/$$binary.zsh $(DESTDIR)$(ZSH_COMPLETION_DIR)/_$$binary && \
		install -D -m 0644 $(ASSETS)/$$binary.fish $(DESTDIR)$(FISH_COMPLETION_DIR)/$$binary.fish \
			|| exit 1; \
	done
	[ -n "$(DESTDIR)" ] || [ "$$(id -u)" -ne 0 ] || { \
		systemd-sysusers $(SYSUSERS_DIR)/etcd.conf && \
		systemd-tmpfiles --create $(TMPFILES_DIR)/etcd.conf && \
		find $(SYSCONF_DIR)/etcd/config/etcd.conf \
			$(SYSCONF_DIR)/etcd/gateway.conf $(SYSCONF_DIR)/etcd/grpc-proxy.conf \
			-type f -group root -perm 0640 -exec chgrp etcd {} + && \
		ETCD_BACKUP_SETTINGS=$(SYSCONF_DIR)/etcd/backup.conf $(LIBEXEC_DIR)/etcd-backup-setup protect && \
		journalctl --update-catalog && \
		{ [ ! -d /run/systemd/system ] || systemctl daemon-reload; } && \
		$(LIBEXEC_DIR)/etcd-backup-setup restart; }

## packages   build the .deb and .rpm packages into $(PACKAGES)
PACKAGES ?= target/packages
packages:
	packaging/packages $(PACKAGES)

## dist       build a release into $(DIST): packages, tarballs, images and repositories; see docs/internals/releasing.md
DIST ?= target/dist
dist:
	packaging/dist "$(DIST)"

## dist-test  run the storage tests on arm64, and a cluster of the amd64 and arm64 programs in $(DIST), under qemu-user
dist-test:
	@packaging/deps qemu
	packaging/compile arm64 test --quiet --package etcd-storage --lib
	@packaging/deps gcc-amd64
	tests/architectures "$(DIST)"

## lab-test   test the packages in $(PACKAGES) on booted machines; needs root and systemd-nspawn
lab-test: deps
	@packaging/deps lab
	@packaging/deps dist
	@packaging/deps minio
	$(BUILD_RELEASE) --features=bench etcd-bench
	PACKAGES=$(PACKAGES) ETCD_BENCH=$(RELEASE)/etcd-bench tests/lab/run test

## lab-matrix install, upgrade, roll back and interrupt those packages with each kind of configuration; needs root, and 0.3.0 in
##            FORMER_PACKAGES=directory; SCENARIO=cell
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

## ci         the same as test, but no check may be skipped
ci:
	@CI=true $(MAKE) --no-print-directory test

deps:
	@packaging/deps

## clean      delete everything that was built
clean:
	$(CARGO) clean
