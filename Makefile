# The project's commands. `make run` and `make test` only need a Rust toolchain and make; as root, they install the rest.

CARGO ?= cargo
PREFIX ?= /usr
DESTDIR ?=
DATA_DIR ?= default.etcd
CRATE ?=

BINARIES = etcd etcdctl etcdutl
RELEASE = $(or $(CARGO_TARGET_DIR),target)/release
BUILD_RELEASE = RUSTFLAGS="$(RUSTFLAGS)" CARGO='$(CARGO)' packaging/build
CLIPPY = $(if $(filter no,$(LINT)),,RUSTC_WORKSPACE_WRAPPER='$(CURDIR)/tests/clippy')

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
PRESET_DIR ?= $(PREFIX)/lib/systemd/system-preset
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

LONG_TARGETS = check test lint deb rpm packages release build deps

help:
	@sed -n 's/^## //p; s/^### \(.*\)/\n\1:/p' $(MAKEFILE_LIST)

# Incremental state would make the first build slower.
run cluster: export CARGO_INCREMENTAL ?= 0

## run        build the programs, and start a member on the default ports, data in $(DATA_DIR)
run: deps
	@packaging/progress compiling $(CARGO) build --target-dir $(or $(CARGO_TARGET_DIR),target) $(addprefix --bin ,$(BINARIES))
	@packaging/run $(or $(CARGO_TARGET_DIR),target)/debug $(DATA_DIR)

## cluster    start three members on this machine, data in ./cluster.etcd
cluster: deps
	@packaging/progress compiling $(CARGO) build --bin etcd --bin etcdctl
	@packaging/cluster $(or $(CARGO_TARGET_DIR),target)/debug

## check      quick loop: formatting, clippy, library tests without the searches, and tidy; CRATE=core checks only etcd-core
# The features and the wrapper of `make test`, so that both share one build.
SELECTED = $(if $(CRATE),--package etcd-$(CRATE) --package etcd-features,--workspace --features bench --test tidy)
# Parts of the names of model checks, simulations and sweeps.
SLOW_TESTS = the_rules_hold life_cycle it_catches tests::model:: fuzz:: go_library tests::clients:: permissions_match \
	power_cut tests::crash:: tests::corruption:: lost_blocks migration::tests:: no_interruption
check: deps
	$(CARGO) fmt $(if $(CRATE),$(SELECTED),--all) --check
	$(CLIPPY) $(CARGO) test $(SELECTED) --quiet --lib -- $(addprefix --skip ,$(SLOW_TESTS))

## test       run the tests, a sample of each long search, and most linters
test: deps
	@CARGO='$(CARGO)' tests/run

## lint       run rustfmt, clippy, rustdoc and the linters of other languages
# With --examples, rustdoc gets the same dependency features as clippy, and reuses what clippy has checked.
lint: deps
	$(CARGO) fmt --all --check
	tests/lint
	$(CARGO) clippy --workspace --all-targets --all-features -- -D warnings
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" $(CARGO) doc --workspace --all-features --lib --examples \
		--no-deps --document-private-items --keep-going --quiet

## deb, rpm   quickly build one kind of package into $(PACKAGES)
PACKAGES ?= target/packages
deb rpm:
	packaging/packages --only=$@ $(PACKAGES)

## packages   build both kinds, with debug packages, better compression and the Ansible collection
packages:
	packaging/packages $(PACKAGES)

## release    build the optimised programs, which install takes
release: deps
	$(BUILD_RELEASE)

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
		etcd-gateway.service etcd-grpc-proxy.service etcd-pki.service etcd-settings.socket etcd-settings@.service \
		etcd-directories.service; do \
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
	install -D -m 0644 packaging/needrestart.conf $(DESTDIR)$(SYSCONF_DIR)/needrestart/conf.d/etcd.conf
	install -D -m 0644 systemd/etcd.sysusers $(DESTDIR)$(SYSUSERS_DIR)/etcd.conf
	install -D -m 0644 systemd/etcd.tmpfiles $(DESTDIR)$(TMPFILES_DIR)/etcd.conf
	install -D -m 0644 systemd/etcd.catalog $(DESTDIR)$(CATALOG_DIR)/etcd.catalog
	install -D -m 0644 systemd/etcd.tmpfiles $(DESTDIR)$(SHARE_DIR)/tmpfiles.conf
	install -m 0644 systemd/50-hardening.conf systemd/etcd.preset $(DESTDIR)$(SHARE_DIR)/
	install -D -m 0644 systemd/etcd.preset $(DESTDIR)$(PRESET_DIR)/98-etcd.preset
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
	for file in inspectpb/inspection archivepb/archive etcdserverpb/rpc mvccpb/kv authpb/auth; do \
		install -D -m 0644 proto/$$file.proto $(DESTDIR)$(DOC_DIR)/proto/$$file.proto || exit 1; \
	done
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
		$(PREFIX)/bin/etcd package presets systemd/etcd.preset --to $(PRESET_DIR)/98-etcd.preset && \
		journalctl --update-catalog && \
		{ [ ! -d /run/systemd/system ] || systemctl daemon-reload; } && \
		$(LIBEXEC_DIR)/etcd-backup-setup restart; }
	@[ -n "$(DESTDIR)" ] || [ "$$(id -u)" -ne 0 ] || [ ! -d /run/systemd/system ] || \
		for unit in $$(systemctl list-units --plain --full --no-legend --state=active etcd.service 'etcd@*.service' | cut -d' ' -f1); do \
			report=$$($(PREFIX)/bin/etcd config check --unit=$$unit 2>&1) || \
				printf '%s\n' "$$unit still runs the previous program, and the new one would not start:" "$$report" >&2; \
		done

### Other builds

## build      build the programs into target/debug
build: deps
	$(CARGO) build

## fmt        format the sources
fmt:
	$(CARGO) fmt --all

## ci         the same as test, but no check may be skipped
ci:
	@CI=true $(MAKE) --no-print-directory test

deps:
	@packaging/deps

## clean      delete everything that was built
clean:
	$(CARGO) clean

include packaging/targets.mk
# Packages can be built from a copy without the tests.
-include tests/targets.mk

.PHONY: help run cluster install fmt ci clean $(LONG_TARGETS)
$(LONG_TARGETS): private SHELL = packaging/progress
$(LONG_TARGETS): private .SHELLFLAGS = $@ /bin/sh -c
