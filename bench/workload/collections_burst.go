package workload

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/jobs"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
)

const burstRounds = 3

// runJobProvider answers HTTPS requests after providerTime, until stdin is closed. It first prints
// its URL, and its certificate in hexadecimal.
func runJobProvider(_ []string, out, _ io.Writer) error {
	cert := testcert.SelfSigned(testcert.Template("none", "127.0.0.1"))
	provider := httptest.NewUnstartedServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body) // a replica that has gone needs no answer
		time.Sleep(providerTime)
	}))
	provider.TLS = &tls.Config{Certificates: []tls.Certificate{cert.TLS}}
	provider.StartTLS()
	defer provider.Close()

	fmt.Fprintf(out, "%s %x\n", provider.URL, cert.TLS.Leaf.Raw)
	_, err := io.Copy(io.Discard, os.Stdin)
	return err
}

// providerTransport returns the transport for the provider with a certificate that runJobProvider
// has printed, or for a provider without TLS if certificate is empty.
func providerTransport(certificate string) (*http.Transport, error) {
	// The default of two idle connections would open one for almost every payout.
	if certificate == "" {
		return &http.Transport{MaxIdleConnsPerHost: rateTaskLimit}, nil
	}

	der, err := hex.DecodeString(certificate)
	if err != nil {
		return nil, err
	}
	parsed, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, err
	}

	// A burst keeps that default, as most programs do, and so pays for its handshakes.
	roots := x509.NewCertPool()
	roots.AddCert(parsed)
	return &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}, nil
}

// measureBurst prints how much a batch of tasks at the default limit delays the calls of other
// keys.
func (c *collections) measureBurst(ctx context.Context) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}

	// A real provider has its own machine, so this one yields the processors to the replicas.
	provider, err := process.Start(process.Spec{
		Name: "provider", Program: "nice", Args: []string{"-n", "10", self, "job-provider"},
	})
	if err != nil {
		return err
	}
	defer provider.KillAndWait()
	if err := provider.AwaitStart(ctx, time.Minute); err != nil {
		return err
	}

	url, certificate, _ := strings.Cut(strings.TrimSpace(provider.FirstLine()), " ")
	g, err := c.start(ctx, "-provider", url, "-provider-certificate", certificate, "-task-limit", "0")
	if err != nil {
		return err
	}

	var ratios []float64
	for round := range burstRounds {
		ratio, err := c.measureBurstRound(ctx, g, fmt.Sprint("batch", round))
		if err != nil {
			return err
		}
		ratios = append(ratios, ratio)
	}
	fmt.Fprintf(c.out, "task_burst_p99_x_rest=%.2f\n", stats.Median(ratios))
	return nil
}

func (c *collections) measureBurstRound(ctx context.Context, g *jobGroup, account string) (ratio float64, _ error) {
	if _, err := g.settle(ctx); err != nil {
		return 0, err
	}
	atRest, err := g.timeWrites(ctx, func(sent int) bool { return sent == c.calls/100 })
	if err != nil {
		return 0, err
	}

	tasks := c.calls / 20
	began := time.Now()
	paid := make(chan error, 1)
	go func() {
		_, err := g.Pay(ctx, &jobs.Payouts{Queue: account, Count: uint32(tasks)})
		if err == nil {
			err = g.awaitPaid(ctx, account, tasks)
		}
		paid <- err
	}()
	inBurst, err := g.timeWrites(ctx, func(int) bool { return len(paid) > 0 })
	if err := errors.Join(err, <-paid); err != nil {
		return 0, err
	}

	fmt.Fprintf(c.progress, "p99 of a write: %v at rest, %v during %d tasks that took %.1f s\n",
		p99Of(atRest), p99Of(inBurst), tasks, time.Since(began).Seconds())
	return p99Of(inBurst).Seconds() / p99Of(atRest).Seconds(), nil
}

// timeWrites sends a write every writeInterval until isOver, and returns their latencies. It does
// not wait for one before it sends the next, or a long stall would count only once.
func (g *jobGroup) timeWrites(ctx context.Context, isOver func(sent int) bool) (took []time.Duration, err error) {
	var mu sync.Mutex // guards the results
	var writes sync.WaitGroup
	for sent := 0; sent == 0 || !isOver(sent); sent++ {
		writes.Go(func() {
			began := time.Now()
			_, writeErr := g.Enqueue(ctx, &jobs.Job{Queue: "other"})
			latency := time.Since(began)

			mu.Lock()
			defer mu.Unlock()
			took = append(took, latency)
			if err == nil {
				err = writeErr
			}
		})
		time.Sleep(writeInterval)
	}
	writes.Wait()
	return took, err
}
