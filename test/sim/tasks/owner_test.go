package tasks

import (
	"context"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The keys of webhook have the form city, merchant, order. The merchant "hung" never answers.
var webhook = newTask("webhook")

const (
	city       = "oslo"
	hungOrders = 500
)

// declareWebhook declares a variant of webhook. Its merchants other than "hung" answer at once.
func declareWebhook(variant *task) understudy.Declaration {
	answer := func(context.Context, string, *text) (*text, error) { return wrapperspb.String("sent"), nil }
	return variant.Handle(hangsFor(city+"/hung/", answer), record)
}

// startOrders starts the webhooks of n orders of a merchant, in one call that has the city's key.
func (g *group) startOrders(merchant string, first, n int) {
	g.t.Helper()
	g.do(city, func(ctx context.Context) {
		for order := first; order < first+n; order++ {
			key := understudy.Key(city, merchant, order)
			webhook.Start(ctx, key, wrapperspb.String(string(key)))
		}
	})
}

// wantNeighbourServed checks that a merchant's webhooks end within a second each. They span the
// first attempts of the hung merchant, their timeouts and their retries.
func (g *group) wantNeighbourServed(merchant string) {
	g.t.Helper()
	for order := range 8 {
		g.startOrders(merchant, order, 1)
		time.Sleep(time.Second)
		g.wantRow(understudy.Key(city, merchant, order), "sent;")
		time.Sleep(time.Second)
	}

	if s := g.Replica(g.Primary()).Status().Tasks[0]; s.Waiting < hungOrders/2 {
		g.t.Errorf("the hung merchant has no backlog: %+v", s)
	}
}

func TestHungMerchantDelaysNoNeighbourInItsCity(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string][]replica.Option{
		"deterministic": nil, "ordinary": {replica.WithOrdinaryHandlers()},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				deep := declareWebhook(webhook.WithOwnerDepth(2))
				g := start(t, declare(deep), understudytest.ReplicaOptions(opts...))
				g.startOrders("hung", 0, hungOrders)
				g.wantNeighbourServed("bakery")

				g.Kill(g.Primary())
				g.wantNeighbourServed("florist")
			})
		})
	}
}

func TestReleasesWithDifferentDepthsShareAGroup(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		deep := declareWebhook(webhook.WithOwnerDepth(2))
		g := start(t, declare(declareWebhook(webhook)))
		g.startOrders("hung", 0, hungOrders)

		// The primary's depth applies, so the neighbour waits behind the hung merchant.
		old := g.Primary()
		g.must(g.Deploy(g.release(deep), (old+1)%3, (old+2)%3))
		g.startOrders("grocer", 0, 1)
		time.Sleep(5 * time.Second)
		g.wantRow(understudy.Key(city, "grocer", 0), "")

		// The successor applies its depth to the pending tasks too, and the old release follows it.
		g.handOver()
		time.Sleep(time.Second)
		g.wantRow(understudy.Key(city, "grocer", 0), "sent;")
		g.wantNeighbourServed("bakery")
		wantEqualReplicas(t, g.Cluster)
	})
}
