package client_test

import (
	"testing"

	"github.com/understudy-rpc/understudy/server/client"
)

func TestDialAcceptsEtcdAddressesWithAZone(t *testing.T) {
	for _, etcd := range []string{"[fe80::1%eth0]:2379", "[fe80::1%eth0]:2379,[fe80::2%eth0]:2379"} {
		conn, err := client.Config{Etcd: etcd, EtcdInsecure: true, Insecure: true}.Dial("shop")
		if err != nil {
			t.Fatalf("%s: %v", etcd, err)
		}
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
	}
}
