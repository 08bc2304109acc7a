package kubernetes

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/timeouts"
)

const (
	// maxResponse limits a response or a watch event. A ConfigMap holds at most 1 MiB, and a page
	// of a list has 20.
	maxResponse = 32 << 20

	manager   = "understudy" // the field manager, and the value of the label managedBy
	managedBy = "app.kubernetes.io/managed-by"
)

// This package uses client-go's REST client with its own declarations of the two objects. Each
// typed client imports all of Kubernetes' API groups, which more than doubles the code to compile.
type resource struct{ prefix, name string }

var (
	configMaps = resource{"/api/v1", "configmaps"}
	leases     = resource{"/apis/coordination.k8s.io/v1", "leases"}
)

type configMap struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`
	Data              map[string]string `json:"data,omitempty"`
	BinaryData        map[string][]byte `json:"binaryData,omitempty"`
}

type lease struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`
	Spec              leaseSpec `json:"spec"`
}

type leaseSpec struct {
	HolderIdentity string           `json:"holderIdentity"`
	RenewTime      metav1.MicroTime `json:"renewTime"`
}

var (
	configMapType = metav1.TypeMeta{APIVersion: "v1", Kind: "ConfigMap"}
	leaseType     = metav1.TypeMeta{APIVersion: "coordination.k8s.io/v1", Kind: "Lease"}
)

// initClient creates the REST client. It modifies config.
func (s *Store) initClient(config *rest.Config) error {
	scheme := runtime.NewScheme() // only for the Status of a failed request
	metav1.AddToGroupVersion(scheme, schema.GroupVersion{Version: "v1"})
	config.ContentConfig = rest.ContentConfig{
		ContentType:          runtime.ContentTypeJSON,
		NegotiatedSerializer: serializer.NewCodecFactory(scheme).WithoutConversion(),
	}
	config.QPS = -1
	config.RateLimiter = nil
	config.Timeout = 0
	config.WarningHandler = nil
	config.WarningHandlerWithContext = rest.NoWarnings{}
	if config.UserAgent == "" {
		config.UserAgent = manager
	}
	var err error
	if s.transport, err = newTransport(config); err != nil {
		return err
	}
	authenticated, err := rest.HTTPWrappersForConfig(config, s.transport)
	if err != nil {
		return err
	}
	s.client, err = rest.UnversionedRESTClientForConfigAndClient(config, &http.Client{Transport: authenticated})
	return err
}

// request returns a request that client-go does not retry. By default it repeats even a PUT after
// a 5xx response with Retry-After, and would then report a committed write as a conflict.
func (s *Store) request(method string, r resource) *rest.Request {
	return s.client.Verb(method).AbsPath(r.prefix).Namespace(s.namespace).Resource(r.name).MaxRetries(0)
}

// apply creates or updates an object with a server-side apply. Unlike a POST, it names the object
// in the URL, so RBAC can limit the creation to that name.
func (s *Store) apply(ctx context.Context, r resource, name string, object any) error {
	return send(ctx, s.request(http.MethodPatch, r).Name(name).Param("fieldManager", manager).Param("force", "true").
		SetHeader("Content-Type", string(types.ApplyPatchType)).Body(encode(object)), nil)
}

// get reads an object, and leaves out unchanged if it does not exist. The request has no
// resourceVersion, so the API server reads from etcd and the result is linearizable.
func (s *Store) get(ctx context.Context, r resource, name string, out any) error {
	err := send(ctx, s.request(http.MethodGet, r).Name(name), out)
	if isMissing(err) {
		return nil
	}
	return err
}

// send sends a request once, and decodes the response into out unless out is nil.
func send(ctx context.Context, req *rest.Request, out any) error {
	ctx, cancel := context.WithTimeout(ctx, timeouts.StoreRequest)
	defer cancel()
	body, err := req.Stream(ctx)
	if apierrors.IsForbidden(err) || apierrors.IsUnauthorized(err) {
		return fmt.Errorf("%w: %w", election.ErrAccessDenied, err)
	}
	if err != nil {
		return err
	}
	defer body.Close()
	data, err := io.ReadAll(io.LimitReader(body, maxResponse))
	if err != nil || out == nil {
		return err
	}
	return json.Unmarshal(data, out)
}

// statusCode returns the HTTP status of a failed request, or 0 if there was no response.
func statusCode(err error) int32 {
	if status, ok := errors.AsType[*apierrors.StatusError](err); ok {
		return status.Status().Code
	}
	return 0
}

// isMissing reports whether the API server, and not a proxy in front of it, returned 404.
func isMissing(err error) bool {
	return apierrors.IsNotFound(err) && !apierrors.IsUnexpectedServerError(err)
}

// isRejected reports whether a request certainly had no effect.
func isRejected(err error) bool {
	code := statusCode(err)
	return code >= 400 && code < 500 && code != http.StatusRequestTimeout && code != 499 // 499: canceled
}

// isTransient reports whether the same request may succeed later.
func isTransient(err error) bool { return !isRejected(err) || apierrors.IsTooManyRequests(err) }

// retry calls f until it succeeds, its error is not retryable, or ctx is done.
func retry(ctx context.Context, retryable func(error) bool, f func() error) error {
	var last error
	for delay := newBackoff(); ctx.Err() == nil; delay.pause(ctx, last) {
		err := f()
		if err == nil {
			return nil
		}
		if ctx.Err() == nil && !retryable(err) {
			return err
		}
		if ctx.Err() == nil {
			last = err
		}
	}

	if last != nil {
		return fmt.Errorf("%w; last error: %w", ctx.Err(), last)
	}
	return ctx.Err()
}

// sleep waits for d and returns true, or returns false once ctx is done.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func encode(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err) // this package encodes only plain structs
	}
	return b
}
