//go:build !noetcd

package main

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"filippo.io/age"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/understudy-rpc/understudy/internal/testutil/typed"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// padding is what a flag does with white space around its value.
type padding int

const (
	trimmed padding = iota
	refused         // a path
	kept            // a service's data; only its variable refuses padding
)

// A flagRow describes the flags of one name, in all commands.
type flagRow struct {
	value   string // in its clean form
	padding padding
}

var flagRows = map[string]flagRow{
	"abort-streams":      {"true", trimmed},
	"accept-stale":       {"true", trimmed},
	"address":            {"localhost:1,localhost:2", trimmed},
	"after":              {"alice", kept},
	"all":                {"true", trimmed},
	"allow-host":         {"a.example.com", trimmed},
	"at":                 {"2026-03-01T14:00:00Z", trimmed},
	"before":             {"7", trimmed},
	"browse":             {"false", trimmed},
	"call":               {"shop.Shop/Get={}", trimmed},
	"checkout":           {"src", refused},
	"direct":             {"true", trimmed},
	"drained":            {"shop.a,shop.b", trimmed},
	"dry-run":            {"true", trimmed},
	"etcd":               {"localhost:1,localhost:2", trimmed},
	"etcd-password-file": {"password", refused},
	"etcd-prefix":        {"/shop/", trimmed},
	"etcd-tls":           {"etcd", refused},
	"etcd-user":          {"shop", trimmed},
	"expect":             {"3", trimmed},
	"force":              {"true", trimmed},
	"from":               {"s3://acme/prod", refused},
	"group":              {"shop.a", trimmed},
	"header":             {"tenant=acme", kept},
	"identity":           {"keys.txt", refused},
	"ignore-moves":       {"true", trimmed},
	"insecure":           {"true", trimmed},
	"interval":           {"2s", trimmed},
	"keep":               {"7", trimmed},
	"key":                {"alice", kept},
	"kubernetes":         {"shop", trimmed},
	"limit":              {"7", trimmed},
	"listen":             {"localhost:1", trimmed},
	"metadata":           {"true", trimmed},
	"method":             {"Get", trimmed},
	"module":             {"example.com/shop", trimmed},
	"move":               {"localhost:1", trimmed},
	"output":             {"json", trimmed},
	"parallel":           {"7", trimmed},
	"pending":            {"true", trimmed},
	"port":               {"7", trimmed},
	"principal":          {"alice", kept},
	"replaces":           {"1f", trimmed},
	"replica":            {"a", trimmed},
	"seeds":              {"localhost:1", trimmed},
	"since":              {"2026-03-01T14:00:00Z", trimmed},
	"skip":               {"1-7,9", trimmed},
	"slots":              {"1-7,9", trimmed},
	"snapshot":           {"a.snap", refused},
	"table":              {"orders", trimmed},
	"through":            {"7", trimmed},
	"timeline":           {"a", trimmed},
	"timeout":            {"30s", trimmed},
	"tls":                {"certs", refused},
	"undo":               {"true", trimmed},
	"unsent-calls":       {"hold", trimmed},
	"until":              {"2026-03-01T14:00:00Z", trimmed},
	"verify-turns":       {"7", trimmed},
	"without":            {"a,b", trimmed},
	"yes":                {"true", trimmed},
}

// A commandFlag is one flag of one command.
type commandFlag struct {
	command    []string
	name, kind string
}

// allFlags returns the flags that cmd and its subcommands declare.
func allFlags(cmd *cobra.Command) (all []commandFlag) {
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		all = append(all, commandFlag{strings.Fields(cmd.CommandPath())[1:], f.Name, f.Value.Type()})
	})
	for _, sub := range cmd.Commands() {
		all = append(all, allFlags(sub)...)
	}
	return all
}

func (f commandFlag) variable() string {
	suffix := strings.ToUpper(strings.ReplaceAll(f.name, "-", "_"))
	if slices.Contains(sharedFlags, f.name) {
		return "UNDERSTUDY_" + suffix
	}
	return "UNDERSTUDYCTL_" + suffix
}

// read returns the value with which the command would run.
func (f commandFlag) read(t *testing.T, args ...string) (value string, _ error) {
	root := newRoot()
	cmd, _, err := root.Find(f.command)
	must(t, err)
	cmd.Args = cobra.ArbitraryArgs
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		value = cmd.Flags().Lookup(f.name).Value.String()
		return nil
	}

	root.SetArgs(slices.Concat([]string{}, f.command, args, []string{"--"})) // nil would select os.Args
	root.SetOut(io.Discard)
	err = root.Execute()
	return value, err
}

func wantError(t *testing.T, err error, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(fmt.Sprint(err), part) {
			t.Errorf("the error is %v, want one with %q", err, part)
		}
	}
}

// forms has what the error of each type of flag must name.
var forms = map[string]string{
	"bool": "true or false", "duration": "such as 30s", "time": "such as 2026-03-01T14:00:00Z",
	"int": "whole number", "uint": "whole number", "uint16": "whole number", "uint64": "whole number",
}

const withoutPadding = "write the value without white space"

func TestEveryFlagIsReadAsPeopleWriteIt(t *testing.T) {
	for _, f := range allFlags(newRoot()) {
		row, ok := flagRows[f.name]
		if !ok {
			t.Errorf("--%s has no row in flagRows", f.name)
			continue
		}

		t.Run(strings.Join(append(slices.Clip(f.command), f.name), " "), func(t *testing.T) {
			clean, err := f.read(t, "--"+f.name+"="+row.value)
			must(t, err)
			for variant, value := range typed.Values(row.value) {
				t.Run(variant, func(t *testing.T) {
					row.tryFlag(t, f, value, clean)
					row.tryVariable(t, f, value, clean)
				})
			}

			for variant, variable := range typed.Names(f.variable()) {
				t.Run(variant, func(t *testing.T) {
					t.Setenv(variable, row.value)
					_, err := f.read(t)
					wantError(t, err, "has no effect; name it "+f.variable())
				})
			}
			row.tryOtherCase(t, f, clean)
		})
	}
}

func (row flagRow) tryFlag(t *testing.T, f commandFlag, value, clean string) {
	got, err := f.read(t, "--"+f.name+"="+value)
	form, isParsed := forms[f.kind]
	switch {
	case isParsed:
		wantError(t, err, "--"+f.name, form)
	case row.padding == refused:
		wantError(t, err, "--"+f.name, withoutPadding)
	case err != nil || (got == clean) != (row.padding == trimmed):
		t.Errorf("the flag is %q, %v; its clean form is %q", got, err, clean)
	}
}

func (row flagRow) tryVariable(t *testing.T, f commandFlag, value, clean string) {
	t.Setenv(f.variable(), value)
	got, err := f.read(t)
	if row.padding != trimmed {
		wantError(t, err, f.variable(), withoutPadding)
	} else if got != clean || err != nil {
		t.Errorf("the variable is read as %q, %v; want %q", got, err, clean)
	}
}

// tryOtherCase checks that text keeps its letter case, and that other types ignore or refuse it.
func (row flagRow) tryOtherCase(t *testing.T, f commandFlag, clean string) {
	other := typed.OtherCase(row.value)
	if f.kind == "time" {
		other = strings.ToLower(row.value)
	}

	t.Setenv(f.variable(), other)
	got, err := f.read(t)
	form, isParsed := forms[f.kind]
	switch {
	case isParsed && err != nil:
		wantError(t, err, f.variable(), form)
	case isParsed && got != clean, !isParsed && !strings.Contains(got, other):
		t.Errorf("%s is read as %q, %v", other, got, err)
	}
}

func TestKeywordsAndHostsInUpperCase(t *testing.T) {
	t.Parallel()
	wantOutput(t, exitUsage, "--output must be table or json", "status", "test", "-o", "JSON")
	wantOutput(t, exitUsage, "s3://BUCKET/PREFIX", "log", "test", "S3://acme/prod")
	if !isLoopback("LOCALHOST:1") {
		t.Error("LOCALHOST is not a loopback address")
	}
}

func TestCertificatesAreReadAsPeopleSaveThem(t *testing.T) {
	t.Parallel()
	want, dir := selfSigned(t)
	for _, name := range []string{"ca.crt", "tls.crt", "tls.key"} {
		file := filepath.Join(dir, name)
		clean, err := os.ReadFile(file)
		must(t, err)

		for variant, content := range typed.Files(string(clean)) {
			must(t, os.WriteFile(file, []byte(content), 0o600))
			got, err := loadTLS(dir)
			must(t, err)
			if !got.RootCAs.Equal(want.RootCAs) || !got.Certificates[0].Leaf.Equal(want.Certificates[0].Leaf) {
				t.Errorf("%s, %s: another configuration", name, variant)
			}
		}

		must(t, os.WriteFile(file, bytes.ToLower(clean), 0o600))
		for _, flag := range []string{"--tls", "--etcd-tls"} {
			wantOutput(t, exitUsage, flag+": .*"+name+".*-----BEGIN ",
				"status", "test", "--etcd=127.0.0.1:1", flag, dir)
		}
		must(t, os.WriteFile(file, clean, 0o600))
	}
}

func TestIdentityIsReadAsPeopleSaveIt(t *testing.T) {
	t.Parallel()
	identity, err := age.GenerateHybridIdentity()
	must(t, err)
	flags := archiveFlags{identityFile: filepath.Join(t.TempDir(), "keys.txt")}
	for variant, content := range typed.Files(identity.String() + "\n") {
		must(t, os.WriteFile(flags.identityFile, []byte(content), 0o600))
		if got, err := flags.readIdentities(); err != nil || fmt.Sprint(got[0]) != identity.String() {
			t.Errorf("%s: other keys, or the error %v", variant, err)
		}
	}

	must(t, os.WriteFile(flags.identityFile, []byte(strings.ToLower(identity.String())), 0o600))
	wantOutput(t, exitUsage, "--identity: .*AGE-SECRET-KEY-\n",
		"log", "test", t.TempDir(), "--identity", flags.identityFile)
}

func TestPasswordFileKeepsOnlyItsSpacesAndItsCase(t *testing.T) {
	t.Parallel()
	flags := globalFlags{passwordFile: filepath.Join(t.TempDir(), "password")}
	for variant, content := range typed.Files("Sécret\n") {
		want := "Sécret"
		if variant == "trailing space" {
			want += " "
		}

		must(t, os.WriteFile(flags.passwordFile, []byte(content), 0o600))
		if got, err := flags.readPassword(); got != want || err != nil {
			t.Errorf("%s: the password is %q, %v; want %q", variant, got, err, want)
		}
	}
}

func TestRequestIsReadAsPeopleSaveIt(t *testing.T) {
	t.Parallel()
	admin := pb.File_understudy_v1_admin_proto.Services().ByName("Admin")
	m := &remoteMethod{desc: admin.Methods().ByName("Inspect"), types: dynamicpb.NewTypes(nil)}
	const request = "{\n\"group\": \"café\"\n}\n"
	for variant, content := range typed.Files(request) {
		got, err := m.parseRequests(strings.NewReader(content))
		if err != nil || !proto.Equal(got[0], &pb.InspectRequest{Group: "café"}) {
			t.Errorf("%s: the requests are %v, %v", variant, got, err)
		}
	}

	_, err := m.parseRequests(strings.NewReader(typed.OtherCase(request)))
	wantError(t, err, `unknown field "GROUP"`, "group")
}
