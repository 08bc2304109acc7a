package settings

import (
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/internal/usertext"
)

// Variable returns the name of a flag's environment variable.
func Variable(flagName string) string {
	return "UNDERSTUDY_" + strings.ToUpper(strings.ReplaceAll(flagName, "-", "_"))
}

// FromEnvironment sets each flag whose environment variable is not empty.
func FromEnvironment(flags *flag.FlagSet) (errs error) {
	flags.VisitAll(func(f *flag.Flag) {
		errs = errors.Join(errs, setting{f.Value}.setFrom(Variable(f.Name)))
	})
	return errs
}

// SetVariables returns the names of the environment variables that FromEnvironment would use.
func SetVariables(flags *flag.FlagSet) (names []string) {
	flags.VisitAll(func(f *flag.Flag) {
		if name := Variable(f.Name); os.Getenv(name) != "" {
			names = append(names, name)
		}
	})
	return names
}

// AddFlags declares the flags of own in flags, which then reads their values as FromEnvironment
// does. The program's other flags are unaffected.
func AddFlags(flags, own *flag.FlagSet) {
	own.VisitAll(func(f *flag.Flag) {
		flags.Var(setting{f.Value}, f.Name, f.Usage)

		// Package flag omits a zero default from the help, but cannot see through the wrapper.
		if slices.Contains([]string{"false", "0", "0s"}, f.DefValue) {
			flags.Lookup(f.Name).DefValue = ""
		}
	})
}

// PathVar declares a flag for a path or an archive's location, with *p as its default. The flag
// refuses white space around its value, for the reason given at [usertext.CheckTrimmed].
func PathVar(flags *flag.FlagSet, p *string, name, usage string) { flags.Var((*path)(p), name, usage) }

type path string

func (p *path) String() string { return string(*p) }

func (p *path) Get() any { return string(*p) }

// Set keeps a value that it refuses, so that later checks do not also report a missing setting.
func (p *path) Set(text string) error {
	*p = path(text)
	return usertext.CheckTrimmed(text)
}

// A setting wraps the value of a flag. It trims the text, and names a valid form in its errors.
type setting struct{ value flag.Value }

// String implements flag.Value. Package flag also calls it on the zero setting.
func (s setting) String() string {
	if s.value == nil {
		return ""
	}
	return s.value.String()
}

// Get implements flag.Getter.
func (s setting) Get() any {
	if getter, ok := s.value.(flag.Getter); ok {
		return getter.Get()
	}
	return nil
}

// IsBoolFlag tells package flag whether the flag may appear without a value.
func (s setting) IsBoolFlag() bool {
	_, isBool := s.Get().(bool)
	return isBool
}

// Set implements flag.Value.
func (s setting) Set(text string) error {
	err := s.value.Set(s.trim(text))
	if err == nil {
		return nil
	}

	switch s.Get().(type) {
	case bool:
		return errors.New("not a boolean; " + usertext.BoolForm)
	case time.Duration:
		return errors.New("not a duration; " + usertext.DurationForm)
	case uint64:
		return errors.New("not a number; " + usertext.NumberForm)
	case *slog.Level:
		return errors.New("not a level; use debug, info, warn or error")
	default:
		return err
	}
}

func (s setting) trim(text string) string {
	if _, isPath := s.value.(*path); isPath {
		return text
	}
	return usertext.Trim(text)
}

// setFrom sets the value from an environment variable, unless the variable is empty.
func (s setting) setFrom(variable string) error {
	text, err := usertext.Getenv(variable)
	if err != nil || s.trim(text) == "" {
		return err
	}

	err = s.Set(text)
	if err == nil {
		return nil
	}
	if _, isText := s.Get().(string); isText { // such as a location, which may contain a password
		return fmt.Errorf("%s: %w", variable, err)
	}
	return fmt.Errorf("%s=%s: %w", variable, s.trim(text), err)
}
