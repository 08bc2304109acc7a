package kubernetes

import (
	"context"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/util/wait"
)

// maxRetryAfter limits the wait that the API server can request, because no failover happens
// during it.
const maxRetryAfter = 8 * time.Second

// A backoff spaces the attempts of one request.
type backoff struct{ steps wait.Backoff }

func newBackoff() *backoff {
	return &backoff{wait.Backoff{Duration: 50 * time.Millisecond, Factor: 2, Jitter: 0.2, Steps: 10, Cap: time.Second}}
}

// pause waits after an attempt that has ended with err, or until ctx is done. It waits longer if
// the response had a Retry-After, with which an overloaded API server sheds load.
func (b *backoff) pause(ctx context.Context, err error) {
	seconds, _ := apierrors.SuggestsClientDelay(err)
	requested := min(time.Duration(seconds)*time.Second, maxRetryAfter)

	// Leave time for another attempt. A heartbeat that waited until its deadline would make a live
	// replica's registration expire.
	if deadline, ok := ctx.Deadline(); ok {
		requested = min(requested, time.Until(deadline)/2)
	}
	sleep(ctx, max(b.steps.Step(), requested))
}
