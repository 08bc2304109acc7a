package usertext

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"unicode"
)

// The remedies for a value that its type cannot parse.
const (
	BoolForm     = "use true or false"
	DurationForm = "use a number with the unit ms, s, m or h, such as 30s or 168h"
	NumberForm   = "use a whole number, such as 3"
)

const byteOrderMark = '\ufeff'

// isPadding reports whether r is invisible at either end of a value.
func isPadding(r rune) bool { return unicode.IsSpace(r) || r == byteOrderMark }

// Trim removes white space and byte order marks from both ends of value.
func Trim(value string) string { return strings.TrimFunc(value, isPadding) }

// CheckTrimmed returns an error if Trim would change value. It is for a value that we must not
// trim, such as a path: both directories may exist, and only the user knows which has the data. The
// error quotes only the padding, because the rest may be a secret.
func CheckTrimmed(value string) error {
	const remedy = "write the value without white space, a line end or a byte order mark around it"
	if rest := strings.TrimRightFunc(value, isPadding); rest != value {
		return fmt.Errorf("the value ends with %q; %s", value[len(rest):], remedy)
	}
	if rest := strings.TrimLeftFunc(value, isPadding); rest != value {
		return fmt.Errorf("the value begins with %q; %s", value[:len(value)-len(rest)], remedy)
	}
	return nil
}

// Getenv is like os.Getenv. It fails if the variable is empty but another one differs from its name
// only in letter case or padding, as the first line of a file with a byte order mark does. To
// ignore that variable could, for example, leave a group without its archive.
func Getenv(name string) (string, error) {
	if value := os.Getenv(name); value != "" {
		return value, nil
	}

	for _, variable := range os.Environ() {
		other, value, _ := strings.Cut(variable, "=")
		if value != "" && strings.EqualFold(Trim(other), name) {
			return "", fmt.Errorf("the variable %q has no effect; name it %s", other, name)
		}
	}
	return "", nil
}

// CheckVariables returns the errors of Getenv and CheckTrimmed for the named variables. It is for
// those that another library reads, so that we cannot trim them.
func CheckVariables(names ...string) (errs error) {
	for _, name := range names {
		errs = errors.Join(errs, checkVariable(name, ""))
	}
	return errs
}

// CheckPasswordVariable is like [CheckVariables], but spaces are part of the password.
func CheckPasswordVariable(name string) error { return checkVariable(name, " ") }

// checkVariable accepts the characters of allowed at both ends of the value.
func checkVariable(name, allowed string) error {
	value, err := Getenv(name)
	if err != nil {
		return err
	}
	if err := CheckTrimmed(strings.Trim(value, allowed)); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}
