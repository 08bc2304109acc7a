package postgres

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/internal/usertext"
)

// The environment variables that pgx reads.
var (
	variables = []string{
		"PGHOST", "PGPORT", "PGDATABASE", "PGUSER", "PGAPPNAME", "PGCONNECT_TIMEOUT", "PGSERVICE", "PGTZ", "PGOPTIONS",
		"PGSSLMODE", "PGSSLCERTMODE", "PGSSLSNI", "PGSSLNEGOTIATION", "PGTARGETSESSIONATTRS",
		"PGMINPROTOCOLVERSION", "PGMAXPROTOCOLVERSION", "PGCHANNELBINDING", "PGREQUIREAUTH",
	}
	passwordVariables = []string{"PGPASSWORD", "PGSSLPASSWORD"}
	// Without PG and in lower case, each is also a parameter of the URL.
	fileVariables = []string{"PGPASSFILE", "PGSERVICEFILE", "PGSSLROOTCERT", "PGSSLCERT", "PGSSLKEY"}
)

var scheme = regexp.MustCompile(`^\w+://`)

// checkSettings refuses the location, the variables and the files that pgx would misread. Its
// errors quote no value, because that may be a password.
func checkSettings(location string) error {
	// pgx takes a URL with any other scheme for key=value pairs. If it has a parameter, pgx would
	// connect to the default host, and send the URL with its password as the name of a setting.
	if s := scheme.FindString(location); s != "" && s != "postgres://" && s != "postgresql://" {
		return fmt.Errorf("the location begins with %s; use the form postgres://USER@HOST/DATABASE", s)
	}

	errs := usertext.CheckVariables(slices.Concat(variables, fileVariables)...)
	for _, name := range passwordVariables {
		errs = errors.Join(errs, usertext.CheckPasswordVariable(name))
	}

	_, query, _ := strings.Cut(location, "?")
	parameters, _ := url.ParseQuery(query) // pgx reports a malformed URL
	for _, name := range fileVariables {
		parameter := strings.ToLower(strings.TrimPrefix(name, "PG"))
		if err := usertext.CheckPlainFile(cmp.Or(parameters.Get(parameter), os.Getenv(name))); err != nil {
			errs = errors.Join(errs, fmt.Errorf("%s or %s: %w", parameter, name, err))
		}
	}
	return errs
}
