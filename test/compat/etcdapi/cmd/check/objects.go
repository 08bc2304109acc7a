package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	namespace      = "check"
	configMapsPath = "/api/v1/namespaces/" + namespace + "/configmaps"

	createInterval    = 20 * time.Millisecond
	configMapBytes    = 1 << 10
	maxConfigMapBytes = 1 << 20 // the most that Kubernetes accepts
)

// An object has the fields that the check uses of a Namespace, a ConfigMap, a list or a Status.
type object struct {
	Metadata objectMetadata    `json:"metadata"`
	Data     map[string]string `json:"data,omitempty"`
	Items    []object          `json:"items,omitempty"`
	Message  string            `json:"message,omitempty"`
}

type objectMetadata struct {
	Name string `json:"name"`
}

// createAndWatch creates ConfigMaps until stop is closed. One watch must deliver all of them, and
// must not end, because kube-apiserver resumes its own watch after each kill.
func createAndWatch(ctx context.Context, stop <-chan struct{}, api *apiServer, l *ledger) error {
	tasks, ctx := errgroup.WithContext(ctx)
	ns := object{Metadata: objectMetadata{Name: namespace}}
	if err := api.call(ctx, http.MethodPost, "/api/v1/namespaces", ns, nil); err != nil {
		return err
	}
	events, err := api.send(ctx, http.MethodGet, configMapsPath+"?watch=true", nil)
	if err != nil {
		return err
	}
	defer events.Close()

	tasks.Go(func() error { return watchObjects(events, l) })
	tasks.Go(func() error {
		if err := createObjects(ctx, stop, api, l); err != nil {
			return err
		}
		if err := l.awaitLastWrite(ctx); err != nil {
			return err
		}
		return readObjects(ctx, api, l.acknowledged())
	})
	return tasks.Wait()
}

func watchObjects(events io.Reader, l *ledger) error {
	decoder := json.NewDecoder(events)
	for !l.hasObserved(lastWrite) {
		var event struct {
			Type   string
			Object object
		}
		if err := decoder.Decode(&event); err != nil {
			return fmt.Errorf("watch ConfigMaps: %w", err)
		}
		if event.Type != "ADDED" {
			return fmt.Errorf("watch ConfigMaps: %s %s%s", event.Type, event.Object.Metadata.Name, event.Object.Message)
		}
		l.observe(event.Object.Metadata.Name)
	}
	return nil
}

func createObjects(ctx context.Context, stop <-chan struct{}, api *apiServer, l *ledger) error {
	for i := 0; ctx.Err() == nil && pause(stop, createInterval); i++ {
		name := fmt.Sprintf("object-%d", i)
		err := createConfigMap(ctx, api, name, configMapBytes)
		if errors.Is(err, errConflict) {
			return fmt.Errorf("the creation of %s was executed twice: %w", name, err)
		}
		if err != nil {
			// A call that is in flight at the killed replica fails, with an unknown outcome.
			fmt.Println("kube-apiserver:", err)
			continue
		}
		l.acknowledge(name)

		if i%20 == 0 {
			if err := expectListed(ctx, api, name); err != nil {
				return err
			}
		}
	}

	if err := createConfigMap(ctx, api, lastWrite, maxConfigMapBytes); err != nil {
		return err
	}
	l.acknowledge(lastWrite)
	return nil
}

func createConfigMap(ctx context.Context, api *apiServer, name string, size int) error {
	data := map[string]string{"value": strings.Repeat("x", size)}
	return api.call(ctx, http.MethodPost, configMapsPath, object{Metadata: objectMetadata{Name: name}, Data: data}, nil)
}

// expectListed checks that a list includes an earlier write. kube-apiserver serves the list from
// its cache, and relies on a progress request to learn that the cache is current.
func expectListed(ctx context.Context, api *apiServer, name string) error {
	var list object
	err := process.Poll(ctx, callTimeout, func() error {
		return api.call(ctx, http.MethodGet, configMapsPath+"?fieldSelector=metadata.name="+name, nil, &list)
	})
	if err != nil {
		return err
	}
	if len(list.Items) != 1 {
		return fmt.Errorf("a list has %d objects named %s, want 1", len(list.Items), name)
	}
	return nil
}

// readObjects reads each object by its name, which bypasses the cache of kube-apiserver. The cache
// would still hold an object that the group has lost after its event.
func readObjects(ctx context.Context, api *apiServer, names []string) error {
	for _, name := range names {
		if err := api.call(ctx, http.MethodGet, configMapsPath+"/"+name, nil, nil); err != nil {
			return err
		}
	}
	fmt.Printf("kube-apiserver: created and read %d ConfigMaps, the last of 1 MiB\n", len(names))
	return nil
}
