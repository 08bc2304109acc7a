//go:build kubernetes

package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// A rollout is a release of three pods under the real StatefulSet controller. The cluster has no
// nodes, so the test reports each pod's readiness.
type rollout struct{ *cluster }

// startController runs Kubernetes' StatefulSet controller until the test ends.
func startController(t *testing.T) {
	kubeconfig, err := api.Kubeconfig(api.AdminToken, "default")
	if err != nil {
		t.Fatal(err)
	}
	args := []string{
		"--kubeconfig", kubeconfig, "--controllers=statefulset-controller", "--secure-port=0", "--leader-elect=false",
	}
	controller, err := process.Start(process.Spec{Name: "controller", Program: "kube-controller-manager", Args: args})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(controller.KillAndWait)
}

// newRollout installs release 1, and makes only the given pods ready.
func newRollout(t *testing.T, values []string, ready ...int) rollout {
	r := rollout{newCluster(t)}
	r.install(append(values, "createGroups=false")...)
	r.expect("1 1 1")
	r.setReady(ready...)
	return r
}

// get decodes the object at a path below the namespace, and reports whether it exists.
func (r rollout) get(group, path string, object any) bool {
	body, _, err := api.Do(api.AdminToken, http.MethodGet, group+"/namespaces/"+r.namespace+path, "")
	return err == nil && json.Unmarshal(body, object) == nil
}

func (r rollout) setReady(ordinals ...int) {
	r.t.Helper()
	for _, ordinal := range ordinals {
		r.run("kubectl", "patch", "pod", fmt.Sprint(service, "-", ordinal), "--subresource=status", "--type=merge",
			"-p", `{"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}`)
	}
}

// expect waits until the controller has seen the last upgrade, and the pods are as in want, which
// has the tag of each pod's image, with a plus if the pod is ready.
func (r rollout) expect(want string) {
	r.t.Helper()
	r.poll(func() error {
		var set struct {
			Metadata struct{ Generation int }
			Status   struct{ ObservedGeneration int }
		}
		var pods struct {
			Items []struct {
				Spec   struct{ Containers []struct{ Image string } }
				Status struct{ Phase string }
			}
		}
		exists := r.get("/apis/apps/v1", "/statefulsets/"+service, &set) && r.get("/api/v1", "/pods", &pods)
		if !exists || set.Status.ObservedGeneration != set.Metadata.Generation {
			return fmt.Errorf("the controller has not seen generation %d", set.Metadata.Generation)
		}

		var states []string
		for _, pod := range pods.Items {
			_, state, _ := strings.Cut(pod.Spec.Containers[0].Image, ":")
			if pod.Status.Phase == "Running" {
				state += "+"
			}
			states = append(states, state)
		}
		if got := strings.Join(states, " "); got != want {
			return fmt.Errorf("the pods are %q, want %q", got, want)
		}
		return nil
	})
}

func (r rollout) upgrade(values string) error {
	_, err := r.try(r.admin, "helm", "upgrade", service, chart, "--reuse-values", "--set", values)
	return err
}

func (r rollout) expectRefusal(values string) {
	r.t.Helper()
	if err := r.upgrade(values); err == nil || !strings.Contains(err.Error(), "--set updateStrategy=OnDelete") {
		r.t.Fatalf("upgrade with %s = %v, want a refusal that names the override", values, err)
	}
}

// follow runs the runbook's command block that contains text, with the given variables.
func (r rollout) follow(text string, variables ...string) {
	r.t.Helper()
	page, err := os.ReadFile("../../docs/runbooks/rollout.md")
	r.check(err)
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(string(page), -1) {
		if strings.Contains(block[1], text) {
			r.run(slices.Concat(variables, []string{"bash", "-ec", "cd ../..\n" + block[1]})...)
			return
		}
	}
	r.t.Fatalf("the runbook has no block with %q", text)
}

const release2 = "image=registry.example.com/greeter:2"

func TestUpgradeBesideAnUnreadyPodStopsNoOther(t *testing.T) {
	startController(t)
	r := newRollout(t, nil, 1, 2)
	for _, values := range []string{release2, "resources.limits.memory=2Gi", "args={-v}", "replicas=2"} {
		r.expectRefusal(values)
	}
	r.check(r.upgrade("networkPolicy.enabled=true")) // changes no pod
	r.expect("1 1+ 1+")

	r.follow("get pods")
	r.follow("=OnDelete")
	r.expect("1 1+ 1+")
	r.follow("delete pod", "PODS=greeter-0")
	r.expect("2 1+ 1+")
	r.expectRefusal("updateStrategy=RollingUpdate")

	r.setReady(0)
	r.follow("=RollingUpdate")
	r.expect("2+ 1+ 2")
	r.setReady(2)
	r.expect("2+ 2 2+")

	// The rollout has not finished, and another one would begin with the last pod again.
	r.expectRefusal("image=registry.example.com/greeter:3")
}

func TestUpgradeReplacesAnUnreadyLastPodFirst(t *testing.T) {
	startController(t)
	r := newRollout(t, nil, 0, 1)
	r.check(r.upgrade(release2))
	r.expect("1+ 1+ 2")
}

func TestUpgradeRepairsAGroupWhosePodsAllCrash(t *testing.T) {
	startController(t)
	r := newRollout(t, nil)
	r.check(r.upgrade(release2))
	r.expect("1 1 2")

	// This is why the runbook begins with OnDelete.
	r.follow("delete pod", "PODS=greeter-0")
	r.expect("1 1 2")

	r.follow("=OnDelete")
	r.follow("delete pod", "PODS=greeter-0 greeter-1")
	r.expect("2 2 2")
	r.setReady(0, 1, 2)
	r.follow("=RollingUpdate")
	r.expect("2+ 2+ 2+")
}

func TestUpgradeStopsTheOnlyReadyPodUnlessThatCanWrite(t *testing.T) {
	startController(t)
	r := newRollout(t, nil, 2)
	r.run("kubectl", "create", "configmap", "understudy-"+service,
		"--from-literal", `record={"format": 1, "group": {"id": "1", "minInSync": 1}}`)
	r.expectRefusal(release2)

	r.run("kubectl", "delete", "configmap", "understudy-"+service)
	r.check(r.upgrade(release2))
	r.expect("1 1 2")
}

func TestUpgradeKeepsTheOnlyReadyPodWithoutJournals(t *testing.T) {
	startController(t)
	newRollout(t, []string{"journal.enabled=false"}, 2).expectRefusal(release2)
}
