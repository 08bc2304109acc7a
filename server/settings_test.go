package server

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"filippo.io/age"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/internal/testutil/typed"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server/internal/settings"
)

// A settingRow describes one flag of Main.
type settingRow struct {
	value  string // in its clean form
	isPath bool   // it refuses padding, which other flags remove
	// otherCase is what the value means in another letter case: sameMeaning, asWritten, or else a
	// valid form that the error must name.
	otherCase string
	with      string // the other flags of a valid configuration, where otherCase needs one
}

const (
	sameMeaning = "the same"
	asWritten   = "another name" // the value is case-sensitive

	replicaFlags = "-service=shop -etcd=127.0.0.1:1 -insecure -journal=j -listen=127.0.0.1:2"
	devFlags     = "-service=shop -dev"
	mirrorFlags  = "-service=shop -archive=a -mirror=sink"

	durationForm = "such as 30s"
	publicKey    = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
)

var settingRows = map[string]settingRow{
	"advertise":              {"localhost", false, sameMeaning, devFlags},
	"anonymous-clients":      {"true", false, sameMeaning, ""},
	"archive":                {"file:///archive", true, "s3://BUCKET/PREFIX", replicaFlags},
	"archive-identity":       {"keys.txt", true, asWritten, ""},
	"archive-recipient":      {publicKey, false, "begins with age1", replicaFlags + " -archive=a"},
	"archive-retention":      {"168h", false, durationForm, ""},
	"client-ca":              {"clients.crt", true, asWritten, ""},
	"dev":                    {"true", false, sameMeaning, "-service=shop"},
	"drain-delay":            {"5s", false, durationForm, ""},
	"etcd":                   {"localhost:1,localhost:2", false, sameMeaning, devFlags},
	"etcd-insecure":          {"true", false, sameMeaning, replicaFlags},
	"etcd-password-file":     {"password", true, asWritten, ""},
	"etcd-prefix":            {"/shop/", false, asWritten, ""},
	"etcd-tls":               {"etcd", true, asWritten, ""},
	"etcd-user":              {"shop", false, asWritten, ""},
	"in-memory":              {"true", false, sameMeaning, devFlags},
	"insecure":               {"true", false, sameMeaning, devFlags},
	"journal":                {"a.journal", true, asWritten, ""},
	"kubernetes":             {"shop", false, asWritten, ""}, // the store refuses upper case
	"listen":                 {"localhost:1", false, sameMeaning, devFlags},
	"log-level":              {"warn", false, sameMeaning, devFlags},
	"mirror":                 {"postgres://a@b/c", false, asWritten, ""}, // the sink interprets it
	"mirror-accept":          {"1f", false, sameMeaning, mirrorFlags},
	"mirror-exclude":         {"orders", false, asWritten, ""},
	"mirror-exclude-history": {"orders", false, asWritten, ""},
	"mirror-history":         {"24h", false, durationForm, ""},
	"mirror-interval":        {"2s", false, durationForm, ""},
	"monitoring":             {"off", false, sameMeaning, devFlags},
	"name":                   {"a", false, asWritten, ""},
	"peers":                  {"localhost:1", false, sameMeaning, devFlags},
	"quorum-commit":          {"true", false, sameMeaning, replicaFlags},
	"seeds":                  {"localhost:1", false, sameMeaning, devFlags},
	"service":                {"shop", false, asWritten, ""},
	"shard":                  {"s1", false, asWritten, ""},
	"stop-timeout":           {"40s", false, durationForm, ""},
	"tls":                    {"certs", true, asWritten, ""},
}

// parseAsMain parses the environment and args as Main does.
func parseAsMain(args ...string) (Config, *flag.FlagSet, error) {
	flags := flag.NewFlagSet("", flag.ContinueOnError)
	flags.SetOutput(io.Discard)
	process := declareProcess(flags, new(slog.Level))
	c := new(Config)
	err := errors.Join(settings.FromEnvironment(process), c.Parse(flags, args))
	return *c, flags, err
}

// problemsOf returns the problems of the settings that do not name a file.
func problemsOf(c Config) error {
	c = c.withDefaults()
	if c.Mirror != "" {
		_, p := c.parseMirror()
		return errors.Join(p...)
	}

	_, locationErr := settings.Common(c.Config).Locate(c.Service, nil)
	_, archiveErr := c.parseArchive(options{openArchive: archive.OpenDir})
	return errors.Join(c.check(), locationErr, archiveErr)
}

func wantError(t *testing.T, err error, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(fmt.Sprint(err), part) {
			t.Errorf("the error is %v, want one with %q", err, part)
		}
	}
}

func TestEverySettingIsReadAsPeopleWriteIt(t *testing.T) {
	_, flags, _ := parseAsMain()
	flags.VisitAll(func(f *flag.Flag) {
		row, ok := settingRows[f.Name]
		if !ok {
			t.Errorf("-%s has no row in settingRows", f.Name)
			return
		}
		t.Run(f.Name, func(t *testing.T) {
			row.tryPadding(t, f.Name)
			row.tryNames(t, f.Name)
			row.tryOtherCase(t, f.Name)
		})
	})
}

func (row settingRow) tryPadding(t *testing.T, name string) {
	_, clean, err := parseAsMain("-" + name + "=" + row.value)
	if err != nil {
		t.Fatal(err)
	}

	try := func(t *testing.T, source string, args ...string) {
		_, flags, err := parseAsMain(args...)
		got := flags.Lookup(name).Value.String()
		if row.isPath {
			wantError(t, err, source, "write the value without white space")
		} else if want := clean.Lookup(name).Value.String(); got != want || err != nil {
			t.Errorf("%s is %q, %v; want %q", source, got, err, want)
		}
	}
	for variant, value := range typed.Values(row.value) {
		t.Run(variant, func(t *testing.T) {
			try(t, "-"+name, "-"+name+"="+value)
			t.Setenv(settings.Variable(name), value)
			try(t, settings.Variable(name))
		})
	}
}

func (row settingRow) tryNames(t *testing.T, name string) {
	for variant, variable := range typed.Names(settings.Variable(name)) {
		t.Run(variant, func(t *testing.T) {
			t.Setenv(variable, row.value)
			_, _, err := parseAsMain()
			wantError(t, err, "has no effect; name it "+settings.Variable(name))
		})
	}
}

func (row settingRow) tryOtherCase(t *testing.T, name string) {
	load := func(value string) (string, error) {
		t.Setenv(settings.Variable(name), value)
		c, flags, err := parseAsMain(strings.Fields(row.with)...)
		if err == nil && row.with != "" {
			err = problemsOf(c)
		}
		return flags.Lookup(name).Value.String(), err
	}
	clean, err := load(row.value)
	if err != nil {
		t.Fatal(err)
	}

	other := typed.OtherCase(row.value)
	got, err := load(other)
	switch row.otherCase {
	case sameMeaning:
		if !strings.EqualFold(got, clean) || err != nil {
			t.Errorf("%s is read as %q, %v; want %q", other, got, err, clean)
		}
	case asWritten:
		if got != other || err != nil {
			t.Errorf("%s is read as %q, %v; want it unchanged", other, got, err)
		}
	default:
		wantError(t, err, row.otherCase)
		if text := fmt.Sprint(err); !strings.Contains(text, settings.Variable(name)) {
			wantError(t, err, "-"+name)
		}
	}
}

func TestMalformedValueNamesAValidForm(t *testing.T) {
	for _, tt := range []struct{ name, value, form string }{
		{"archive-retention", "7d", "168h"},
		{"drain-delay", "5", durationForm},
		{"in-memory", "yes", "true or false"},
		{"log-level", "warning", "debug, info, warn or error"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			_, _, err := parseAsMain("-" + tt.name + "=" + tt.value)
			wantError(t, err, "-"+tt.name, tt.form)

			t.Setenv(settings.Variable(tt.name), tt.value)
			_, _, err = parseAsMain()
			wantError(t, err, settings.Variable(tt.name)+"="+tt.value, tt.form)
		})
	}
}

func TestBlankVariableKeepsTheDefault(t *testing.T) {
	t.Setenv("UNDERSTUDY_SERVICE", "\r")
	t.Setenv("UNDERSTUDY_DEV", " ")
	c := Config{Service: "shop"}
	if err := c.Parse(new(flag.FlagSet), nil); c.Service != "shop" || c.Dev || err != nil {
		t.Errorf("Parse set %+v, and returned %v", c, err)
	}
}

func TestFlagsOfExportAreReadAsPeopleWriteThem(t *testing.T) {
	t.Parallel()
	parse := func(args ...string) (exportCommand, *flag.FlagSet, error) {
		flags := flag.NewFlagSet("", flag.ContinueOnError)
		flags.SetOutput(io.Discard)
		x := declareExport(flags)
		err := flags.Parse(args)
		return *x, flags, err
	}
	values := map[string]string{
		"at": "2026-03-01T14:00", "before": "7", "ignore-moves": "true", "out": "a.snap", "timeline": "t",
	}

	_, flags, _ := parse()
	flags.VisitAll(func(f *flag.Flag) {
		clean, ok := values[f.Name]
		want, _, err := parse("-" + f.Name + "=" + clean)
		if !ok || err != nil {
			t.Errorf("-%s has no valid row: %v", f.Name, err)
		}
		for variant, value := range typed.Values(clean) {
			got, _, err := parse("-" + f.Name + "=" + value)
			if f.Name == "out" {
				wantError(t, err, "-out", "write the value without white space")
			} else if got != want || err != nil {
				t.Errorf("-%s with a %s sets %+v, %v; want %+v", f.Name, variant, got, err, want)
			}
		}
	})
}

func TestHelpOmitsZeroDefaults(t *testing.T) {
	t.Parallel()
	_, flags, _ := parseAsMain()
	var help strings.Builder
	flags.SetOutput(&help)
	flags.PrintDefaults()
	for _, noise := range []string{"(default false)", "(default 0", "(default )", " value\n", "panic"} {
		if strings.Contains(help.String(), noise) {
			t.Errorf("the help contains %q:\n%s", noise, &help)
		}
	}
}

// A fileRow describes a text file that a setting names.
type fileRow struct {
	flag, file, text string
	// load returns an error unless the file in dir has had the effect of text.
	load func(dir string) error
	// form is what the error names if the text is in another letter case.
	form string
}

// fileRows returns a row for each file, and the other files of their directory.
func fileRows(t *testing.T) (_ []fileRow, others map[string]string) {
	issued := testcert.NewCA(t).Issue(t.TempDir(), "replica", "shop")
	others = map[string]string{}
	for _, file := range []string{"ca.crt", "tls.crt", "tls.key"} {
		content, err := os.ReadFile(filepath.Join(issued, file))
		if err != nil {
			t.Fatal(err)
		}
		others[file] = string(content)
	}
	identity, err := age.GenerateHybridIdentity()
	if err != nil {
		t.Fatal(err)
	}

	loadTLS := func(dir string) error {
		c := Config{Service: "shop"}
		c.TLS = dir
		_, err := c.loadCredentials()
		return err
	}
	loadEtcdTLS := func(dir string) error {
		l, err := settings.Common{EtcdTLS: dir}.Locate("shop", nil)
		if err != nil {
			return err
		}
		return l.Certificates.CheckClient()
	}
	loadClientCA := func(dir string) error {
		c := Config{Service: "shop", ClientCA: filepath.Join(dir, "clients.crt")}
		c.TLS = dir
		_, err := c.loadCredentials()
		return errors.Join(err, c.checkOwnClient())
	}
	totals := understudy.NewTable[*wrapperspb.Int64Value]("totals")
	loadIdentity := func(dir string) error {
		c := Config{Service: "shop", Archive: dir, ArchiveIdentity: filepath.Join(dir, "keys.txt")}
		_, p := c.openSource(replica.Tables(totals), options{openArchive: archive.OpenDir})
		return errors.Join(p...)
	}

	const pemForm = "-----BEGIN "
	rows := []fileRow{
		{"client-ca", "clients.crt", others["ca.crt"], loadClientCA, pemForm},
		{"archive-identity", "keys.txt", "# a comment\n" + identity.String() + "\n", loadIdentity, "AGE-SECRET-KEY-"},
	}
	for file, text := range others {
		rows = append(rows, fileRow{"tls", file, text, loadTLS, pemForm},
			fileRow{"etcd-tls", file, text, loadEtcdTLS, pemForm})
	}
	return rows, others
}

func writeFiles(t *testing.T, dir string, files map[string]string) {
	for file, content := range files {
		if err := os.WriteFile(filepath.Join(dir, file), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func TestEveryFileIsReadAsPeopleSaveIt(t *testing.T) {
	t.Parallel()
	rows, others := fileRows(t)
	otherCA := string(testcert.NewCA(t).PEM)
	for _, row := range rows {
		dir := t.TempDir()
		writeFiles(t, dir, others)
		load := func(content string) error {
			writeFiles(t, dir, map[string]string{row.file: content})
			return row.load(dir)
		}

		variants := typed.Files(row.text)
		if isBundle := row.text == others["ca.crt"]; isBundle {
			variants["second CA with a byte order mark"] = otherCA + "\ufeff" + row.text
			variants["second CA without a newline"] = strings.TrimSpace(otherCA) + row.text
		}
		for variant, content := range variants {
			if err := load(content); err != nil {
				t.Errorf("-%s, %s, %s: %v", row.flag, row.file, variant, err)
			}
		}

		lowerCase := strings.ToLower(row.text)
		err := load(lowerCase)
		wantError(t, err, "-"+row.flag, row.file, row.form)
		if secondLine := strings.Split(lowerCase, "\n")[1]; strings.Contains(fmt.Sprint(err), secondLine) {
			t.Errorf("-%s: the error quotes the file: %v", row.flag, err)
		}
	}

	// The journal and the archive have binary formats, and the password has the test below.
	exempt := []string{"journal", "archive", "etcd-password-file"}
	for name, setting := range settingRows {
		hasRow := slices.ContainsFunc(rows, func(row fileRow) bool { return row.flag == name })
		if setting.isPath && !hasRow && !slices.Contains(exempt, name) {
			t.Errorf("-%s has no row in fileRows", name)
		}
	}
}

func TestPasswordFileKeepsOnlyItsSpacesAndItsCase(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for variant, content := range typed.Files("Sécret\n") {
		want := "Sécret"
		if variant == "trailing space" {
			want += " "
		}

		writeFiles(t, dir, map[string]string{"password": content})
		l, err := settings.Common{EtcdPasswordFile: filepath.Join(dir, "password")}.Locate("shop", nil)
		if l.Password != want || err != nil {
			t.Errorf("%s: the password is %q, %v; want %q", variant, l.Password, err, want)
		}
	}
}
