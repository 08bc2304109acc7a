//go:build unix

// Command buckets runs its arguments as a command, once for each supported S3 server. The command's
// environment selects the server, which has the empty bucket "archive".
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"

	"github.com/understudy-rpc/understudy/test/harness/s3proc"
)

func main() {
	command := os.Args[1:]
	if len(command) == 0 {
		log.Fatal("usage: buckets COMMAND [ARGUMENT...]")
	}

	err := errors.Join(run("SeaweedFS", s3proc.StartSeaweedFS, command), run("Garage", s3proc.StartGarage, command))
	if err != nil {
		log.Fatal(err)
	}
}

func run(name string, start func(context.Context, string) (*s3proc.Server, error), command []string) error {
	dir, err := os.MkdirTemp("", "buckets-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)

	server, err := start(context.Background(), dir)
	if err != nil {
		return err
	}
	defer server.Close()

	fmt.Println(name)
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Env = append(os.Environ(), server.Env()...)
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}
