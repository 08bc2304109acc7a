package kubernetes

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"path"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/client-go/rest"
)

// fakeServer is an http.RoundTripper that models the API server in virtual time. The suite
// kubernetes runs the same tests against a real one, which keeps the model accurate.
type fakeServer struct {
	mu      sync.Mutex
	version int
	objects map[string]fakeObject // by URL path
	watches map[chan []byte]string
}

type fakeObject struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`
	Data              map[string]string `json:"data,omitempty"`
	Spec              map[string]any    `json:"spec,omitempty"`
}

func newFakeServer() *fakeServer {
	return &fakeServer{objects: map[string]fakeObject{}, watches: map[chan []byte]string{}}
}

// FakeConfig returns the configuration of a new fakeServer.
func FakeConfig() *rest.Config {
	return &rest.Config{Host: "http://fake.invalid", Transport: newFakeServer()}
}

func respond(code int, body any) *http.Response {
	return &http.Response{StatusCode: code, Header: http.Header{"Content-Type": {"application/json"}},
		Body: io.NopCloser(bytes.NewReader(encode(body)))}
}

func respondError(err *apierrors.StatusError) *http.Response {
	status := err.Status()
	status.TypeMeta = metav1.TypeMeta{APIVersion: "v1", Kind: "Status"}
	return respond(int(status.Code), status)
}

func (s *fakeServer) RoundTrip(req *http.Request) (*http.Response, error) {
	if err := req.Context().Err(); err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	key := req.URL.Path
	name := path.Base(req.URL.Path)
	old, exists := s.objects[key]
	var o fakeObject
	if req.Method == http.MethodPut || req.Method == http.MethodPatch {
		if err := json.NewDecoder(req.Body).Decode(&o); err != nil {
			return respondError(apierrors.NewBadRequest(err.Error())), nil
		}
		if validation.IsDNS1123Subdomain(name) != nil || slices.ContainsFunc(slices.Collect(maps.Keys(o.Data)),
			func(k string) bool { return validation.IsConfigMapKey(k) != nil }) {
			return respondError(apierrors.NewBadRequest("invalid name or key")), nil
		}
	}
	switch {
	case req.URL.Query().Has("watch"):
		return s.watch(req), nil
	case name == configMaps.name:
		return s.list(req), nil
	case req.Method == http.MethodPatch:
		o.UID = old.UID
		o.Data = old.Data
	case !exists:
		return respondError(apierrors.NewNotFound(schema.GroupResource{}, name)), nil
	case req.Method == http.MethodGet:
		return respond(http.StatusOK, old), nil
	case req.Method == http.MethodDelete:
		delete(s.objects, key)
		s.notify(key, "DELETED", old)
		return respond(http.StatusOK, old), nil
	case o.ResourceVersion != "" && o.ResourceVersion != old.ResourceVersion, o.UID != "" && o.UID != old.UID:
		return respondError(apierrors.NewConflict(schema.GroupResource{}, name, nil)), nil
	case req.URL.Query().Has("dryRun"):
		return respond(http.StatusOK, o), nil
	}
	o.ResourceVersion = old.ResourceVersion
	if !reflect.DeepEqual(o, old) { // a no-op keeps the version
		s.version++
		o.ResourceVersion = strconv.Itoa(s.version)
		if !exists {
			o.UID = types.UID("uid-" + o.ResourceVersion)
		}
		s.objects[key] = o
		s.notify(key, "MODIFIED", o)
	}
	return respond(http.StatusOK, o), nil
}

func (s *fakeServer) list(req *http.Request) *http.Response {
	limit, _ := strconv.Atoi(req.URL.Query().Get("limit"))
	var items []fakeObject
	var meta metav1.ListMeta
	for _, key := range slices.Sorted(maps.Keys(s.objects)) {
		if path.Dir(key) != req.URL.Path || key < req.URL.Query().Get("continue") {
			continue
		}
		if len(items) == limit {
			meta.Continue = key
			break
		}
		items = append(items, s.objects[key])
	}
	return respond(http.StatusOK, map[string]any{"metadata": meta, "items": items})
}

func event(kind string, o any) []byte {
	return fmt.Appendf(nil, "{\"type\":%q,\"object\":%s}\n", kind, encode(o))
}

func (s *fakeServer) notify(key, kind string, o fakeObject) {
	for events, watched := range s.watches {
		if watched == key {
			events <- event(kind, o)
		}
	}
}

func (s *fakeServer) watch(req *http.Request) *http.Response {
	key := req.URL.Path + "/" + strings.TrimPrefix(req.URL.Query().Get("fieldSelector"), "metadata.name=")
	events := make(chan []byte, 1000)
	if req.URL.Query().Get("resourceVersion") != "0" {
		events <- event("ERROR", apierrors.NewResourceExpired("too old").Status())
		close(events)
	} else {
		s.watches[events] = key
		if s.objects[key].UID != "" {
			events <- event("ADDED", s.objects[key])
		}
	}
	r, w := io.Pipe()
	go func() {
		defer w.Close()
		defer func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			delete(s.watches, events)
		}()
		for {
			select {
			case line, ok := <-events:
				if _, err := w.Write(line); !ok || err != nil {
					return
				}
			case <-req.Context().Done():
				return
			}
		}
	}()
	return &http.Response{StatusCode: http.StatusOK, Body: r}
}

// restart ends all watches.
func (s *fakeServer) restart() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for events := range s.watches {
		close(events)
	}
	clear(s.watches)
	return nil
}
