//go:build kubernetes

package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"log"
	mathrand "math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/understudy-rpc/understudy/internal/testutil/apiserver"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	chart   = "../../charts/understudy"
	service = "greeter"
	timeout = 3 * time.Minute
)

var server *apiserver.Server

func TestMain(m *testing.M) {
	var err error
	if server, err = apiserver.Start(); err != nil {
		log.Fatal(err)
	}
	defer server.Close()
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
}

type pod struct {
	ip string
	*process.Process
	probe string // the address of the readiness probe
}

func newCluster(t *testing.T) *cluster {
	c := &cluster{t: t, namespace: strings.ToLower(t.Name()), dir: t.TempDir(), pods: map[string]*pod{}}
	for i, subnet := byte(1), byte(1+mathrand.N(250)); i <= 20; i++ {
		c.ips = append(c.ips, net.IPv4(127, 77, subnet, i))
	}
	var err error
	c.admin, err = server.Kubeconfig(server.AdminToken, c.namespace)
	c.check(err)
	c.run("kubectl", "create", "namespace", c.namespace)
	c.run("kubectl", "label", "namespace", c.namespace, "pod-security.kubernetes.io/warn=restricted")
	c.writeCertificate()
	t.Cleanup(func() {
		for name, p := range c.pods {
			if p.KillAndWait(); t.Failed() {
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

// writeCertificate issues the certificates of the replicas' and the operator's Secrets, with the
// pods' addresses in place of their DNS names. The former is also the CA.
func (c *cluster) writeCertificate() {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	c.check(err)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	c.check(err)
	template := func(unit string) *x509.Certificate {
		return &x509.Certificate{Subject: pkix.Name{OrganizationalUnit: []string{unit}},
			NotBefore: time.Now().Add(-time.Minute), NotAfter: time.Now().Add(time.Hour)}
	}
	ca := template("understudy-replica")
	ca.DNSNames, ca.IPAddresses, ca.IsCA, ca.BasicConstraintsValid = []string{service}, c.ips, true, true
	caCert, err := x509.CreateCertificate(rand.Reader, ca, ca, key.Public(), key)
	c.check(err)
	operatorCert, err := x509.CreateCertificate(rand.Reader, template("understudy-operator"), ca, key.Public(), key)
	c.check(err)
	for secret, cert := range map[string][]byte{service + "-tls": caCert, service + "-operator-tls": operatorCert} {
		dir := c.secretDir(secret)
		c.check(os.MkdirAll(dir, 0o700))
		for name, block := range map[string]*pem.Block{"ca.crt": {Type: "CERTIFICATE", Bytes: caCert},
			"tls.crt": {Type: "CERTIFICATE", Bytes: cert}, "tls.key": {Type: "PRIVATE KEY", Bytes: der}} {
			c.check(os.WriteFile(filepath.Join(dir, name), pem.EncodeToMemory(block), 0o600))
		}
	}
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

// install installs or upgrades the release with the given JSON values.
func (c *cluster) install(values ...string) {
	c.t.Helper()
	c.run(append([]string{"helm", "upgrade", "--install"}, release(values)...)...)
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
	path, err := server.Kubeconfig(c.token(account), c.namespace)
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
		ReadinessProbe struct{ GRPC struct{ Port int } }
	}
	Volumes []struct {
		Name   string
		Secret struct{ SecretName string }
	}
}

func (c *cluster) podSpec(workload string) (spec podSpec) {
	c.t.Helper()
	c.check(json.Unmarshal([]byte(c.run("kubectl", "get", workload, "-o", "jsonpath={.spec.template.spec}")), &spec))
	return spec
}

// command returns the environment and command line of a pod, with local paths and addresses.
func (c *cluster) command(spec podSpec, name, ip string) []string {
	container := spec.Containers[0]
	command := []string{"KUBECONFIG=" + c.kubeconfig(spec.ServiceAccountName)}
	values := map[string]string{}
	for _, e := range container.Env {
		v := regexp.MustCompile(`\$\(\w+\)`).ReplaceAllStringFunc(e.Value,
			func(ref string) string { return values[ref[2:len(ref)-1]] })
		if e.ValueFrom.FieldRef.FieldPath == "metadata.name" {
			v = name
		}
		values[e.Name] = v
		if v = strings.TrimPrefix(v, name+"."+service+"."+c.namespace+".svc.cluster.local"); strings.HasPrefix(v, ":") {
			v = ip + v
		}
		for _, mount := range container.VolumeMounts {
			if rest, ok := strings.CutPrefix(values[e.Name]+"/", mount.MountPath+"/"); ok {
				v = filepath.Join(c.volumeDir(spec, name, mount.Name), rest)
			}
		}
		command = append(command, e.Name+"="+v)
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
	for _, name := range names {
		spec := c.podSpec("statefulset/" + name[:strings.LastIndex(name, "-")])
		p := &pod{ip: c.ips[0].String()}
		c.ips, p.probe = c.ips[1:], fmt.Sprint(p.ip, ":", spec.Containers[0].ReadinessProbe.GRPC.Port)
		var err error
		p.Process, err = process.Start(process.Spec{Name: name, Program: "env", Args: c.command(spec, name, p.ip)})
		c.check(err)
		c.pods[name] = p
	}
	c.awaitReady(names...)
}

func (c *cluster) awaitReady(names ...string) {
	c.t.Helper()
	for _, name := range names {
		p := c.pods[name]
		conn, err := grpc.NewClient(p.probe, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithNoProxy())
		c.check(err)
		defer conn.Close()
		c.poll(func() error {
			if p.Exited() {
				c.t.Fatal(p.ExitError())
			}
			resp, err := healthpb.NewHealthClient(conn).Check(c.t.Context(), &healthpb.HealthCheckRequest{})
			if resp.GetStatus() != healthpb.HealthCheckResponse_SERVING {
				return fmt.Errorf("%s is not ready: %v", name, err)
			}
			return nil
		})
	}
}

// job returns the command line of the release's Job.
func (c *cluster) job() []string {
	c.t.Helper()
	name := strings.TrimSpace(c.run("kubectl", "get", "jobs", "-o", "name"))
	return c.command(c.podSpec(name), "job", "")
}
