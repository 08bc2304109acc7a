//go:build unix

package cli

import "testing"

func TestKeyPrefix(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	env.query = "?prefix=/team/"
	env.start("a")
	env.call(1)
	waitForOutput(t, "primary", "status", "test", "--etcd-prefix", "/team/")
	wantOutput(t, exitNoPrimary, "the store has no group", "status", "test")
	wantOutput(t, exitUsage, "invalid prefix", "status", "test", "--etcd-prefix", "/team")
}
