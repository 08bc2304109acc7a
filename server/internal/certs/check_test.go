package certs

import (
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
)

func writeCAs(t *testing.T, dir string, pems ...[]byte) {
	t.Helper()
	if err := os.WriteFile(filepath.Join(dir, "ca.crt"), slices.Concat(pems...), 0o600); err != nil {
		t.Fatal(err)
	}
}

// wantRenewal checks that s has replaced previous, or that it has kept it for the reason refusal.
func wantRenewal(t *testing.T, s *Source, previous *x509.Certificate, refusal string) {
	t.Helper()
	err := s.ReloadError()
	wantKept := refusal != ""
	if (err != nil) != wantKept || !strings.Contains(fmt.Sprint(err), refusal) {
		t.Errorf("ReloadError = %v, want %q", err, refusal)
	}
	if isKept := s.Leaf().Equal(previous); isKept != wantKept {
		t.Errorf("the previous certificate is in use: %v, want %v", isKept, wantKept)
	}
}

func TestUnusableRenewalIsRefused(t *testing.T) {
	ca := testcert.NewCA(t)
	other := testcert.NewCA(t)
	issue := func(template x509.Certificate, role string, names ...string) func(string) {
		return func(dir string) { ca.IssueFrom(template, dir, role, names...) }
	}

	var valid x509.Certificate
	serverOnly := x509.Certificate{ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}}
	clientOnly := x509.Certificate{ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	early := x509.Certificate{NotBefore: time.Now().Add(30 * time.Minute)}
	expired := x509.Certificate{NotAfter: time.Now().Add(-time.Second)}

	for name, c := range map[string]struct {
		renew           func(dir string)
		replica, client string // the reason of each to refuse, if any
	}{
		"valid":         {issue(valid, "replica", "bank"), "", ""},
		"no clientAuth": {issue(serverOnly, "replica", "bank"), "key usage", "key usage"},
		"no serverAuth": {issue(clientOnly, "replica", "bank"), "key usage", ""},
		"not yet valid": {issue(early, "replica", "bank"), "is before", "is before"},
		"expired":       {issue(expired, "replica", "bank"), "is after", "is after"},
		"another name":  {issue(valid, "replica", "shop"), "not bank", ""},
		"host first":    {issue(valid, "replica", "a.example.com", "bank"), "with bank first", ""},
		"no role":       {issue(valid, "none", "bank"), "OU=understudy-replica", ""},
		"a new CA":      {func(dir string) { other.Issue(dir, "replica", "bank") }, "", ""},
		"an unlisted CA": {func(dir string) {
			writeCAs(t, other.Issue(dir, "replica", "bank"), ca.PEM)
		}, "unknown authority", ""},
	} {
		t.Run(name, func(t *testing.T) {
			replicaDir := ca.Issue(t.TempDir(), "replica", "bank")
			ports := open(t, replicaDir)
			if err := ports.RequireReplica("bank"); err != nil {
				t.Fatal(err)
			}
			nestedCalls := open(t, replicaDir)
			nestedCalls.ExpectReplica("bank")
			previous := ports.Leaf()
			c.renew(replicaDir)
			wantRenewal(t, ports, previous, c.replica)
			wantRenewal(t, nestedCalls, previous, c.replica)

			// A client's directory may hold a replica's certificate at first.
			for _, role := range []string{"none", "replica"} {
				clientDir := ca.Issue(t.TempDir(), role, "bank")
				client := open(t, clientDir)
				previous = client.Leaf()
				c.renew(clientDir)
				wantRenewal(t, client, previous, c.client)
			}
		})
	}
}

func TestRefusedRenewalIsAdoptedInTime(t *testing.T) {
	for _, role := range []string{"replica", "none"} {
		synctest.Test(t, func(t *testing.T) {
			ca := testcert.NewCA(t)
			dir := ca.Issue(t.TempDir(), role, "bank")
			s := open(t, dir)
			if role == "replica" {
				s.ExpectReplica("bank")
			}

			// The renewal becomes valid.
			previous := s.Leaf()
			now := time.Now()
			early := x509.Certificate{NotBefore: now.Add(time.Minute), NotAfter: now.Add(10 * time.Minute)}
			ca.IssueFrom(early, dir, role, "bank")
			wantRenewal(t, s, previous, "not yet valid")
			time.Sleep(time.Minute)
			wantRenewal(t, s, previous, "")

			// The previous certificate expires first.
			previous = s.Leaf()
			ca.IssueFrom(x509.Certificate{NotBefore: now.Add(time.Hour)}, dir, role, "bank")
			wantRenewal(t, s, previous, "not yet valid")
			time.Sleep(10 * time.Minute)
			wantRenewal(t, s, previous, "")
		})
	}
}

// A stalledLog blocks every record until its channel is closed.
type stalledLog chan struct{}

func (l stalledLog) Write(p []byte) (int, error) {
	<-l
	return len(p), nil
}

// A handshake reloads the files, and must not wait for the reader of the log.
func TestRefusalDoesNotWaitForTheLog(t *testing.T) {
	defer slog.SetDefault(slog.Default())
	synctest.Test(t, func(t *testing.T) {
		stalled := make(stalledLog)
		defer close(stalled)
		slog.SetDefault(slog.New(slog.NewTextHandler(stalled, nil)))

		dir := testcert.NewCA(t).Issue(t.TempDir(), "none", "app")
		s := open(t, dir)
		writeCAs(t, dir)

		refused := make(chan error, 1)
		go func() { refused <- s.ReloadError() }()
		synctest.Wait()
		if len(refused) == 0 {
			t.Error("ReloadError waits for the log")
		}
	})
}

// These are the steps that the server's guide gives.
func TestReplicaFollowsAChangeOfItsCA(t *testing.T) {
	old := testcert.NewCA(t)
	next := testcert.NewCA(t)
	dir := old.Issue(t.TempDir(), "replica", "bank")
	s := open(t, dir)
	s.ExpectReplica("bank")
	oldPeer := old.Issue(t.TempDir(), "replica", "bank")
	writeCAs(t, oldPeer, old.PEM, next.PEM)

	for i, step := range []struct {
		change     func()
		acceptsOld bool
	}{
		{func() { writeCAs(t, dir, old.PEM, next.PEM) }, true},
		{func() { writeCAs(t, next.Issue(dir, "replica", "bank"), old.PEM, next.PEM) }, true},
		{func() { writeCAs(t, dir, next.PEM) }, false},
	} {
		step.change()
		if err := s.ReloadError(); err != nil {
			t.Errorf("step %d: ReloadError = %v", i, err)
		}
		err := handshake(t, open(t, oldPeer).ClientCredentials("bank"), "bank:1", s)
		if (err == nil) != step.acceptsOld {
			t.Errorf("step %d: handshake with the old CA's peer = %v, want success %v", i, err, step.acceptsOld)
		}
	}
}
