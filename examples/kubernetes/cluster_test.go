//go:build kubernetes

package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/apiserver"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
)

const (
	chart   = "../../charts/understudy"
	service = "greeter"
	timeout = 3 * time.Minute
)

var api *apiserver.Server

func TestMain(m *testing.M) {
	var err error
	if api, err = apiserver.Start(); err != nil {
		log.Fatal(err)
	}
	defer api.Close()
	m.Run()
}

// A cluster is a namespace with the chart's Secret. The API server has no nodes, so the cluster
// runs each pod as a process with its own loopback address, directory and service account token.
// It expects the programs greeter, understudyctl, helm and kubectl in PATH.
type cluster struct {
	t         *testing.T
	namespace string
	dir       string
	admin     string   // the administrator's kubeconfig
	ips       []net.IP // not yet assigned to a pod
	pods      map[string]*pod
	hooks     int // how often an install hook has run
}

type pod struct {
	ip string
	*process.Process
	probe string // the URL of the readiness probe
}

func newCluster(t *testing.T) *cluster {
	c := &cluster{t: t, namespace: strings.ToLower(t.Name()), dir: t.TempDir(), pods: map[string]*pod{}}
	for i, subnet := byte(1), byte(1+mathrand.N(250)); i <= 20; i++ {
		c.ips = append(c.ips, net.IPv4(127, 77, subnet, i))
	}
	var err error
	c.admin, err = api.Kubeconfig(api.AdminToken, c.namespace)
	c.check(err)
	c.run("kubectl", "create", "namespace", c.namespace)
	c.run("kubectl", "label", "namespace", c.namespace, "pod-security.kubernetes.io/warn=restricted")
	c.writeCertificate()
	t.Cleanup(func() {
		for name, p := range c.pods {
			p.KillAndWait()
			if t.Failed() {
				t.Logf("log of %s:\n%s", name, p.Log())
			}
		}
	})
	return c
}

func (c *cluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) poll(check func() error) {
	c.t.Helper()
	c.check(process.Poll(c.t.Context(), timeout, check))
}

// secretDir returns the directory that stands in for a Secret.
func (c *cluster) secretDir(name string) string { return filepath.Join(c.dir, "secrets", name) }

// writeCertificate issues the certificates of the replicas' and the operator's Secrets. The former
// is also the CA, and lists no pod's name or address.
func (c *cluster) writeCertificate() {
	ca := testcert.SelfSigned(testcert.Template("replica", service))
	c.check(ca.WriteDir(c.secretDir(service + "-tls")))
	c.check(ca.Sign(testcert.Template("operator")).WriteDir(c.secretDir(service + "-operator-tls")))
}

// try runs a command with a kubeconfig, and returns its standard output.
func (c *cluster) try(kubeconfig string, command ...string) (string, error) {
	ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "env", append([]string{"HOME=" + c.dir, "KUBECONFIG=" + kubeconfig}, command...)...)
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", strings.Join(command, " "), err, out, &stderr)
	}
	return string(out), err
}

// run runs a command as the administrator.
func (c *cluster) run(command ...string) string {
	c.t.Helper()
	out, err := c.try(c.admin, command...)
	c.check(err)
	return out
}

// install installs or upgrades the release with the given JSON values, runs its install hook if it
// has one, and returns helm's output.
func (c *cluster) install(values ...string) (out string) {
	c.t.Helper()
	done := make(chan error, 1)
	go func() {
		var err error
		out, err = c.try(c.admin, append([]string{"helm", "upgrade", "--install"}, release(values)...)...)
		done <- err
	}()
	hook := "/apis/batch/v1/namespaces/" + c.namespace + "/jobs/" + service + "-create"
	for hookRan := false; ; {
		select {
		case err := <-done:
			c.check(err)
			return out
		case <-time.After(100 * time.Millisecond):
		}
		if _, _, err := api.Do(api.AdminToken, http.MethodGet, hook, ""); err == nil && !hookRan {
			hookRan = true
			c.hooks++
			c.runJob("job/" + service + "-create")
			c.run("kubectl", "patch", "job", service+"-create", "--subresource=status", "--type=merge", "-p",
				fmt.Sprintf(`{"status": {"startTime": %q, "completionTime": %[1]q, "succeeded": 1, "conditions": [
				{"type": "SuccessCriteriaMet", "status": "True"}, {"type": "Complete", "status": "True"}]}}`,
					time.Now().Format(time.RFC3339)))
		}
	}
}

func release(values []string) []string {
	args := []string{service, chart, "--set", "image=registry.example.com/greeter:1"}
	for _, v := range values {
		args = append(args, "--set-json", v)
	}
	return args
}

func (c *cluster) token(account string) string {
	c.t.Helper()
	return strings.TrimSpace(c.run("kubectl", "create", "token", account))
}

func (c *cluster) kubeconfig(account string) string {
	c.t.Helper()
	path, err := api.Kubeconfig(c.token(account), c.namespace)
	c.check(err)
	return path
}

// podSpec holds the fields of a pod that the cluster implements.
type podSpec struct {
	ServiceAccountName string
	Containers         []struct {
		Command, Args []string
		Env           []struct {
			Name, Value string
			ValueFrom   struct{ FieldRef struct{ FieldPath string } }
		}
		VolumeMounts   []struct{ Name, MountPath string }
		ReadinessProbe struct {
			HTTPGet struct {
				Path string
				Port int
			}
		}
	}
	Volumes []struct {
		Name                  string
		Secret                struct{ SecretName string }
		PersistentVolumeClaim struct{ ClaimName string }
	}
}

func (c *cluster) podSpec(workload string) (spec podSpec) {
	c.t.Helper()
	const path = "jsonpath={.spec.template.spec}{.spec.jobTemplate.spec.template.spec}" // only one exists
	c.check(json.Unmarshal([]byte(c.run("kubectl", "get", workload, "-o", path)), &spec))
	return spec
}

// command returns the environment and command line of a pod, with local paths and addresses.
func (c *cluster) command(spec podSpec, name, ip string) []string {
	container := spec.Containers[0]
	command := []string{"KUBECONFIG=" + c.kubeconfig(spec.ServiceAccountName)}
	local := func(v string) string {
		for _, mount := range container.VolumeMounts {
			if rest, ok := strings.CutPrefix(v+"/", mount.MountPath+"/"); ok {
				return filepath.Join(c.volumeDir(spec, name, mount.Name), rest)
			}
		}
		if strings.HasPrefix(v, ":") {
			return ip + v
		}
		return v
	}
	fields := map[string]string{"metadata.name": name, "status.podIP": ip}
	for _, e := range container.Env {
		command = append(command, e.Name+"="+local(e.Value)+fields[e.ValueFrom.FieldRef.FieldPath])
	}
	for i, arg := range container.Args {
		container.Args[i] = local(arg)
	}
	program := "greeter" // the image's entry point
	if container.Command != nil {
		program = filepath.Base(container.Command[0])
	}
	return slices.Concat(command, []string{program}, container.Args)
}

func (c *cluster) volumeDir(spec podSpec, pod, volume string) string {
	for _, v := range spec.Volumes {
		if v.Name == volume && v.Secret.SecretName != "" {
			return c.secretDir(v.Secret.SecretName)
		} else if v.Name == volume && v.PersistentVolumeClaim.ClaimName != "" {
			pod = v.PersistentVolumeClaim.ClaimName // shared between pods
		}
	}
	dir := filepath.Join(c.dir, pod, volume)
	c.check(os.MkdirAll(dir, 0o700))
	return dir
}

// start starts pods of a StatefulSet and waits until they are ready. Like a replaced pod, each
// keeps its volumes and gets a new address.
func (c *cluster) start(names ...string) {
	c.t.Helper()
	c.launch(names...)
	c.awaitReady(names...)
}

// launch is like start, but does not wait.
func (c *cluster) launch(names ...string) {
	c.t.Helper()
	for _, name := range names {
		spec := c.podSpec("statefulset/" + name[:strings.LastIndex(name, "-")])
		p := &pod{ip: c.ips[0].String()}
		probe := spec.Containers[0].ReadinessProbe.HTTPGet
		c.ips = c.ips[1:]
		p.probe = fmt.Sprint("http://", p.ip, ":", probe.Port, probe.Path)
		var err error
		p.Process, err = process.Start(process.Spec{Name: name, Program: "env", Args: c.command(spec, name, p.ip)})
		c.check(err)
		c.pods[name] = p
	}
}

func (c *cluster) awaitReady(names ...string) {
	c.t.Helper()
	for _, name := range names {
		p := c.pods[name]
		c.poll(func() error {
			if p.Exited() {
				c.t.Fatal(p.ExitError())
			}
			resp, err := http.Get(p.probe)
			if err != nil {
				return err
			}
			defer resp.Body.Close()
			if resp.StatusCode != http.StatusOK {
				return fmt.Errorf("%s is not ready", name)
			}
			return nil
		})
	}
}

// findJob returns the Job whose name contains kind.
func (c *cluster) findJob(kind string) string {
	c.t.Helper()
	return regexp.MustCompile(`\S+-` + kind + `-\w+`).FindString(c.run("kubectl", "get", "jobs", "-o", "name"))
}

// job returns the command line of the Job for job.args.
func (c *cluster) job() []string {
	c.t.Helper()
	return c.command(c.podSpec(c.findJob("ctl")), "job", "")
}

// runJob runs a Job or CronJob until it succeeds, and returns its output.
func (c *cluster) runJob(workload string) (out string) {
	c.t.Helper()
	command := c.command(c.podSpec(workload), "job", "")
	c.poll(func() (err error) {
		if out, err = c.try(c.admin, command...); err != nil {
			time.Sleep(500 * time.Millisecond)
		}
		return err
	})
	return out
}
