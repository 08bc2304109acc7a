//go:build unix

// Package s3proc runs an S3 server as a process, with one empty bucket. It installs the pinned
// program from conda-forge on first use, which needs micromamba.
//
//	server, err := s3proc.StartSeaweedFS(ctx, dir)
//	defer server.Close()
//	cmd := exec.Command("bank", "-archive", "s3://"+s3proc.Bucket)
//	cmd.Env = append(os.Environ(), server.Env()...)
package s3proc

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// Bucket is the name of the bucket that every server has.
const Bucket = "archive"

// The key has the format that Garage requires.
const (
	keyID     = "GK000000000000000000000001"
	secretKey = "0000000000000000000000000000000000000000000000000000000000000001"
	region    = "us-east-1"
)

const startTimeout = 2 * time.Minute

// A Server is one S3 server on a loopback address. It accepts only the key of [Server.Env].
type Server struct {
	addr string
	proc *process.Process
}

// Env returns the variables, as NAME=value, with which an S3 client uses the server.
func (s *Server) Env() []string {
	return []string{
		"AWS_ENDPOINT_URL_S3=http://" + s.addr,
		"AWS_REGION=" + region,
		"AWS_ACCESS_KEY_ID=" + keyID,
		"AWS_SECRET_ACCESS_KEY=" + secretKey,
		"AWS_SESSION_TOKEN=",
	}
}

// Setenv sets the variables of [Server.Env] in this process, whose children then inherit them.
func (s *Server) Setenv() (err error) {
	for _, variable := range s.Env() {
		name, value, _ := strings.Cut(variable, "=")
		err = errors.Join(err, os.Setenv(name, value))
	}
	return err
}

// Close kills the server, and waits for it to exit.
func (s *Server) Close() { s.proc.KillAndWait() }

const seaweedConfig = `{"identities": [{
	"name": "test",
	"credentials": [{"accessKey": "` + keyID + `", "secretKey": "` + secretKey + `"}],
	"actions": ["Read", "Write", "List"]
}]}`

// StartSeaweedFS starts SeaweedFS with its data in dir, and waits until it accepts uploads.
func StartSeaweedFS(ctx context.Context, dir string) (*Server, error) {
	program, err := install(ctx, "seaweedfs=4.18", "weed")
	if err != nil {
		return nil, err
	}
	config, err := writeConfig(dir, seaweedConfig)
	if err != nil {
		return nil, err
	}

	args := []string{"server", "-s3", "-dir", dir, "-ip", "127.0.0.1", "-s3.config", config, "-s3.port.iceberg", "0",
		"-master.peers", "none", "-master.volumeSizeLimitMB", "1024", "-volume.max", "100",
		"-filer.localSocket", filepath.Join(dir, "f"), "-s3.localSocket", filepath.Join(dir, "s")}
	addrs := map[string]string{}
	for _, service := range []string{"master", "volume", "filer", "s3"} {
		for _, flag := range []string{service + ".port", service + ".port.grpc"} {
			addrs[flag], err = process.FreeAddr()
			if err != nil {
				return nil, err
			}
			_, port, _ := strings.Cut(addrs[flag], ":")
			args = append(args, "-"+flag, port)
		}
	}

	return start(ctx, program, args, addrs["s3.port"], func() error {
		// A bucket is a directory of the filer. The assignment creates the bucket's volumes, which
		// would otherwise delay the first upload.
		if err := post(ctx, "http://"+addrs["filer.port"]+"/buckets/"+Bucket+"/"); err != nil {
			return err
		}
		return process.Poll(ctx, startTimeout, func() error {
			return post(ctx, "http://"+addrs["master.port"]+"/dir/assign?collection="+Bucket)
		})
	})
}

const garageConfig = `
metadata_dir = %q
data_dir = %q
replication_factor = 1
rpc_bind_addr = %[3]q
rpc_public_addr = %[3]q
rpc_secret = "` + secretKey + `"

[s3_api]
s3_region = "` + region + `"
api_bind_addr = %[4]q
`

// StartGarage starts Garage with its data in dir, and waits until it accepts uploads.
func StartGarage(ctx context.Context, dir string) (*Server, error) {
	program, err := install(ctx, "garage=2.2.0", "garage")
	if err != nil {
		return nil, err
	}
	rpcAddr, err := process.FreeAddr()
	if err != nil {
		return nil, err
	}
	addr, err := process.FreeAddr()
	if err != nil {
		return nil, err
	}
	config, err := writeConfig(dir,
		fmt.Sprintf(garageConfig, filepath.Join(dir, "meta"), filepath.Join(dir, "data"), rpcAddr, addr))
	if err != nil {
		return nil, err
	}

	return start(ctx, program, []string{"-c", config, "server"}, addr, func() error {
		node, err := output(ctx, program, "-c", config, "node", "id", "-q")
		if err != nil {
			return err
		}
		id, _, _ := strings.Cut(node, "@")
		for _, command := range [][]string{
			{"layout", "assign", "-z", "test", "-c", "10G", id},
			{"layout", "apply", "--version", "1"},
			{"key", "import", "--yes", keyID, secretKey},
			{"bucket", "create", Bucket},
			{"bucket", "allow", "--read", "--write", "--key", keyID, Bucket},
		} {
			if _, err := output(ctx, program, append([]string{"-c", config}, command...)...); err != nil {
				return err
			}
		}
		return nil
	})
}

// start starts a server, waits until it listens at addr, and then calls setUp.
func start(ctx context.Context, program string, args []string, addr string, setUp func() error) (*Server, error) {
	proc, err := process.Start(process.Spec{Name: filepath.Base(program), Program: program, Args: args})
	if err != nil {
		return nil, err
	}

	err = process.Poll(ctx, startTimeout, func() error {
		conn, err := net.Dial("tcp", addr)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	if err == nil {
		err = setUp()
	}
	if err != nil {
		proc.KillAndWait()
		return nil, fmt.Errorf("start %s: %w\n%s", proc.Name, err, proc.Log())
	}
	return &Server{addr: addr, proc: proc}, nil
}

// install returns the path of a program in a package of conda-forge.
func install(ctx context.Context, pkg, program string) (string, error) {
	root, err := output(ctx, "go", "list", "-m", "-f", "{{.Dir}}", "github.com/understudy-rpc/understudy")
	if err != nil {
		return "", err
	}
	bin, err := output(ctx, filepath.Join(root, "tools", "conda.sh"), pkg)
	return filepath.Join(bin, program), err
}

func writeConfig(dir, text string) (string, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	file := filepath.Join(dir, "config")
	return file, os.WriteFile(file, []byte(text), 0o600)
}

func output(ctx context.Context, program string, args ...string) (string, error) {
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w\n%s", cmd, err, &stderr)
	}
	return strings.TrimSpace(string(out)), nil
}

func post(ctx context.Context, url string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, nil)
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	if resp.StatusCode >= http.StatusMultipleChoices {
		return fmt.Errorf("POST %s: %s", url, resp.Status)
	}
	return nil
}
