package postgres

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/internal/testutil/typed"
)

// Open sends no request, so nothing needs to listen here.
const unusedLocation = "postgres://mirror@127.0.0.1:1/shop"

func openConfig(location string) (*pgx.ConnConfig, error) {
	s, err := Open(location, "shop", "")
	if err != nil {
		return nil, err
	}
	return s.(*sink).config, nil
}

func wantRefusal(t *testing.T, location string, parts ...string) {
	t.Helper()
	_, err := openConfig(location)
	for _, part := range parts {
		if text := fmt.Sprint(err); !strings.Contains(text, part) || strings.Contains(text, "hunter2") {
			t.Errorf("Open = %v, want an error with %q, and without the value", err, part)
		}
	}
}

func TestEveryVariableRefusesPadding(t *testing.T) {
	for _, name := range slices.Concat(variables, passwordVariables, fileVariables) {
		for variant, value := range typed.Values("hunter2") {
			t.Run(name+"/"+variant, func(t *testing.T) {
				t.Setenv(name, value)
				if isPassword := slices.Contains(passwordVariables, name); isPassword && strings.Contains(value, " ") {
					_, err := openConfig(unusedLocation)
					check(t, err)
					return
				}
				wantRefusal(t, unusedLocation, name+": ", "write the value without white space")
			})
		}
		for variant, other := range typed.Names(name) {
			t.Run(name+"/"+variant, func(t *testing.T) {
				t.Setenv(name, "")
				t.Setenv(other, "hunter2")
				wantRefusal(t, unusedLocation, "has no effect; name it "+name)
			})
		}
	}
}

func TestKeywordsInUpperCaseAreRefused(t *testing.T) {
	wantRefusal(t, "POSTGRES://mirror:hunter2@127.0.0.1:1/shop?sslmode=require", "postgres://USER@HOST/DATABASE")
	t.Setenv("PGSSLMODE", "REQUIRE")
	wantRefusal(t, unusedLocation, "PGSSLMODE", "lower case")
}

func TestEveryFileIsReadOrRefused(t *testing.T) {
	root := testcert.NewRoot()
	cert := string(root.PEM)
	files := map[string]string{
		"PGPASSFILE":    "*:*:*:*:hunter2\n",
		"PGSERVICEFILE": "[shop]\napplication_name=shop\n",
		"PGSSLROOTCERT": cert,
		"PGSSLCERT":     cert,
		"PGSSLKEY":      string(root.KeyPEM),
	}
	dir := t.TempDir()
	write := func(name, content string) {
		check(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
	}
	for _, name := range fileVariables {
		write(name, files[name])
		t.Setenv(name, filepath.Join(dir, name))
	}
	t.Setenv("PGPASSWORD", "")
	const location = unusedLocation + "?service=shop&sslmode=verify-full"

	for _, name := range fileVariables {
		for variant, content := range typed.Files(files[name]) {
			write(name, content)
			if strings.HasPrefix(variant, "UTF-16") || variant == "byte order mark" {
				wantRefusal(t, location, name, "save it as UTF-8")
				continue
			}

			config, err := openConfig(location)
			check(t, err)
			if config.Password != "hunter2" || config.RuntimeParams["application_name"] != "shop" {
				t.Errorf("%s, %s: the files have not had their effect", name, variant)
			}
		}

		if name != "PGPASSFILE" { // a password is case-sensitive
			write(name, typed.OtherCase(files[name]))
			wantRefusal(t, location, "file", "lower case")
		}
		write(name, files[name])
	}

	write("bundle", strings.TrimSpace(cert)+cert)
	wantRefusal(t, location+"&sslrootcert="+filepath.Join(dir, "bundle"), "sslrootcert", "begin each on a new line")
}
