package understudytest_test

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/internal/principal"
	"github.com/understudy-rpc/understudy/replica"
)

// Under the default principal of package server, two users with different values of x-api-key would
// share their idempotency keys.
func TestServeRefusesListedMetadataUntilTheCallersAreKnown(t *testing.T) {
	listed := replica.WithIncomingMetadata("x-api-key")
	byDefault := replica.WithPrincipal(principal.OfCertificate)
	tests := map[string]struct {
		options   []replica.Option
		isRefused bool
	}{
		"deterministic": {[]replica.Option{listed, byDefault}, true},
		"primary-only":  {[]replica.Option{listed, byDefault, replica.WithPrimaryOnly("understudytest.Teller")}, true},
		"ordinary":      {[]replica.Option{listed, byDefault, replica.WithOrdinaryHandlers()}, false},
		"no metadata":   {[]replica.Option{byDefault}, false},
		"certificates":  {[]replica.Option{listed, replica.WithPrincipal(replica.ByCertificate)}, false},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				release := teller{options: tt.options}.release()
				c := release.Start(t, 0)
				err := c.Deploy(release, c.AddReplica())
				if tt.isRefused != (err != nil) {
					t.Fatalf("Serve returned %v, want a refusal: %t", err, tt.isRefused)
				}
				if err != nil && !strings.Contains(err.Error(), "replica.ByCertificate") {
					t.Errorf("the error %q does not name the choices", err)
				}
			})
		})
	}
}
