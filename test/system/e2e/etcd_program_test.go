package e2e

import (
	"flag"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

var etcdProgram = flag.String("etcd", "", "run the tests of package electiontest against this etcd `program`")

// contractEtcd starts the program of the flag -etcd, or else an embedded etcd, and returns its
// host:port.
func contractEtcd(t *testing.T) string {
	t.Helper()
	if *etcdProgram == "" {
		return embeddedEtcd(t)
	}

	addr, err := process.FreeAddr()
	if err != nil {
		t.Fatal(err)
	}
	url := "http://" + addr
	etcd, err := process.Start(process.Spec{Name: "etcd", Program: *etcdProgram, Args: []string{
		"--data-dir", t.TempDir(), "--listen-client-urls", url, "--advertise-client-urls", url,
		"--listen-peer-urls", "http://127.0.0.1:0",
		"--heartbeat-interval", "10", "--election-timeout", "100", "--unsafe-no-fsync", // as in useFastTimings
	}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(etcd.KillAndWait)

	err = process.Poll(t.Context(), 30*time.Second, func() error {
		if etcd.Exited() {
			t.Fatal(etcd.ExitError())
		}
		return checkEtcdHealth(url)
	})
	if err != nil {
		t.Fatalf("start %s: %v\n%s", *etcdProgram, err, etcd.Log())
	}
	return addr
}

func checkEtcdHealth(url string) error {
	client := http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get(url + "/health")
	if err != nil {
		return err
	}
	defer response.Body.Close()

	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("health check: %s", response.Status)
	}
	return nil
}
