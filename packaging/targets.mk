### Documentation and releases

LONG_TARGETS += profile reference manual dist dist-test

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

## advisories check the dependencies against the RustSec advisories; needs a network
.PHONY: advisories
advisories:
	packaging/advisories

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
