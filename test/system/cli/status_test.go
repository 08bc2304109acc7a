//go:build unix

package cli

import (
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/replica"
)

// certFor returns a directory whose certificate has the given role.
func (env *testEnv) certFor(role string) string {
	template := testcert.Template(role, "127.0.0.1", "test")
	template.Subject.CommonName = commonName
	return env.writeTLSDir(env.cert.Sign(template))
}

func TestStatusOfShrinkingGroup(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	env.start("a")
	byAddress := []string{"status", "test", "--address", env.peerAddr, "--etcd", "127.0.0.1:1"}
	waitForOutput(t, `a +primary +yes +yes`, "status", "test")
	stop := env.start("b")
	waitForOutput(t, `test +healthy +2/2 `, "groups")
	observer := "--tls=" + env.certFor("observer")
	operator := "--tls=" + env.certFor("operator")
	waitForOutput(t, `healthy: 2 of 2`, append(byAddress, observer)...)
	wantOutput(t, exitDegraded, `fewer than 3`, "status", "test", "--expect", "3")
	wantOutput(t, exitFailed, `requires the role operator`, "never-primary", "test", "b", observer)
	waitForOutput(t, `b is marked`, "never-primary", "test", "b", operator)

	stop()
	waitForOutput(t, `creation +a .*join +b .*eviction +b +- +\w`, "history", "test")
	waitForOutput(t, `degraded: 1 of 2.*b is missing`, byAddress...)
	wantOutput(t, exitFailed, `still in-sync`, "forget", "test", "a")
	waitForOutput(t, `b is no longer expected`, "forget", "test", "b")
	wantOutput(t, exitOK, `b is not among the expected replicas: a`, "forget", "test", "b")
	wantOutput(t, exitDegraded, `1 of 1.*no backup is ready`, "status", "test")
}

func TestCreate(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	wantOutput(t, exitOK, `test starts with its first replica`, "create", "test")
	wantOutput(t, exitNoPrimary, `start its replicas`, "status", "test")
	env.start("a", replica.WithoutBootstrap())
	waitForOutput(t, `a +primary`, "status", "test")
	wantOutput(t, exitOK, `test already exists`, "create", "test")
}
