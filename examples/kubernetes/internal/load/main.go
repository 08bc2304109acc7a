// Command load is the client of make suite NAME=cluster. It is in this module because it needs the
// greeter's API and package client.
//
//	load run DIR     call the greeter until killed, and append each result to DIR/history
//	load check DIR   check that history, and exit with code 1 if it shows a fault
//
// Each of its 32 keys has one caller, so the counts in a key's replies must be consecutive. No call
// starts while the file DIR/suspend exists.
package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election/kubernetes"
	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/server/client"
)

const (
	callersPerClient = 2
	keysPerCaller    = 8
	callInterval     = 40 * time.Millisecond
)

func main() {
	log.SetFlags(log.Ltime | log.Lmicroseconds)
	if len(os.Args) != 3 || !slices.Contains([]string{"run", "check"}, os.Args[1]) {
		log.Fatal("usage: load run|check DIR")
	}
	dir := os.Args[2]
	if os.Args[1] == "check" {
		read := func(name string) string { return string(must(os.ReadFile(filepath.Join(dir, name)))) }
		if !must(check(os.Stdout, read("steps"), read("history"))) {
			os.Exit(1)
		}
		return
	}
	history := must(os.OpenFile(filepath.Join(dir, "history"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644))
	library := must(client.Dial("greeter", client.WithKubernetes(kubernetes.Connect)))
	for name, conn := range map[string]*grpc.ClientConn{"go": library, "stock": dialStock()} {
		for range callersPerClient {
			go runCaller(helloworld.NewGreeterClient(conn), name, history, filepath.Join(dir, "suspend"))
		}
	}
	select {}
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}

func runCaller(greeter helloworld.GreeterClient, clientName string, history *os.File, suspendFile string) {
	prefix := rand.Text()[:8]
	for i := 0; ; i++ {
		time.Sleep(callInterval)
		if _, err := os.Stat(suspendFile); err == nil {
			continue
		}
		key := fmt.Sprint(prefix, "-", i%keysPerCaller)
		start := time.Now()
		reply, err := greeter.SayHello(context.Background(), &helloworld.HelloRequest{Name: key})
		if err != nil {
			log.Print(clientName, ": ", err)
		}
		_, number, _ := strings.Cut(reply.GetMessage(), "greeting ")
		count, _ := strconv.Atoi(number)
		must(fmt.Fprintln(history, start.UnixMilli(), time.Since(start).Milliseconds(), clientName, key, count,
			status.Code(err)))
	}
}

// dialStock dials the chart's Service with the settings of test/compat/clients/client_test.go.
func dialStock() *grpc.ClientConn {
	file := func(name string) string { return filepath.Join(os.Getenv("UNDERSTUDY_TLS"), name) }
	config := &tls.Config{RootCAs: x509.NewCertPool(),
		Certificates: []tls.Certificate{must(tls.LoadX509KeyPair(file("tls.crt"), file("tls.key")))}}
	config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(file("ca.crt"))))
	reconnect := backoff.DefaultConfig
	reconnect.MaxDelay = time.Second
	return must(grpc.NewClient("greeter:8443", grpc.WithTransportCredentials(credentials.NewTLS(config)),
		grpc.WithDefaultServiceConfig(`{"methodConfig": [{"name": [{}], "retryPolicy": {"maxAttempts": 5,
			"initialBackoff": "0.1s", "maxBackoff": "1s", "backoffMultiplier": 2,
			"retryableStatusCodes": ["UNAVAILABLE"]}}]}`),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 5 * time.Second}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithUnaryInterceptor(callWithRetries)))
}

var retryable = []codes.Code{
	codes.Unavailable, codes.Unknown, codes.Internal, codes.Canceled, codes.Aborted, codes.DeadlineExceeded,
}

const maxAttempts = 10

// callWithRetries sends all attempts of a call with the same idempotency key.
func callWithRetries(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", rand.Text())
	for attempt := 1; ; attempt++ {
		attemptCtx, cancel := context.WithTimeout(ctx, 10*time.Second)
		err := invoke(attemptCtx, method, req, reply, conn, opts...)
		cancel()
		if !slices.Contains(retryable, status.Code(err)) || attempt == maxAttempts {
			return err
		}
		log.Print("stock: retrying after ", err)
		time.Sleep(time.Duration(attempt) * 100 * time.Millisecond)
	}
}
