package main

import "testing"

func TestOnlyAFinalPanicInTheAuthStoreIsExcused(t *testing.T) {
	const line, closed, auth = "{}\n{}\n", "go.etcd.io/bbolt.(*Tx).Bucket(...)\n", "auth.(*authStore).IsAdminPermitted()\n"
	for log, expected := range map[string]bool{line + closed + auth: true, line + closed: false, line + closed + auth + line: false} {
		if hasAuthStorePanic([]byte(log)) != expected {
			t.Errorf("%q: expected %v", log, expected)
		}
	}
}
