package main

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
)

// implementation is a server program. Its etcdutl is empty if there is none.
type implementation struct {
	name, etcd, etcdutl, version string
}

type programs struct {
	ours, upstream, old *implementation
}

var minorVersion = regexp.MustCompile(`etcd Version: (\d+\.\d+)`)

func findImplementation(name, etcd string) (*implementation, error) {
	etcd, err := filepath.Abs(etcd)
	if err != nil {
		return nil, err
	}
	output, err := exec.Command(etcd, "--version").Output()
	version := minorVersion.FindSubmatch(output)
	if version == nil {
		return nil, errors.Join(fmt.Errorf("%s prints no version; pass the path of an etcd program", etcd), err)
	}
	etcdutl, _ := exec.LookPath(filepath.Join(filepath.Dir(etcd), "etcdutl"))
	return &implementation{name, etcd, etcdutl, string(version[1])}, nil
}

func findPrograms(etcd, ours, old string) (p programs, err error) {
	if etcd == "" || ours == "" {
		return p, errors.New("nothing to compare: pass -etcd and -programs, or run make diff ETCD=path")
	}
	if p.upstream, err = findImplementation("etcd", etcd); err != nil {
		return p, err
	}
	if p.ours, err = findImplementation("ours", filepath.Join(ours, "etcd")); err != nil {
		return p, err
	}
	switch {
	case p.ours.etcdutl == "":
		err = fmt.Errorf("%s has no etcdutl; build it too", ours)
	case old != "" && p.isSelfTest():
		err = errors.New("upstream etcd cannot roll back; omit -old")
	case old != "":
		p.old, err = findImplementation("older etcd", old)
	}
	return p, err
}

// isSelfTest reports whether etcd is compared with itself, which tests the harness.
func (p programs) isSelfTest() bool { return p.ours.etcd == p.upstream.etcd }

// unavailable returns what cannot run with these programs, and why.
func (p programs) unavailable() map[kind]string {
	reasons := map[kind]string{}
	if p.upstream.etcdutl == "" {
		reasons[restoresByEtcd] = "put upstream's etcdutl beside " + p.upstream.etcd
	}
	if p.old == nil {
		reasons[oldRollbacks] = "pass -old (make diff OLD_ETCD=path)"
		reasons[oldCompactions] = reasons[oldRollbacks]
	}
	if p.isSelfTest() {
		reasons[rollbacks] = "both sides are upstream etcd"
		reasons[migrations] = reasons[rollbacks]
	}
	return reasons
}
