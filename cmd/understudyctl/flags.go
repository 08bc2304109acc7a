package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/understudy-rpc/understudy/internal/usertext"
)

var (
	// pathFlags name a file, a directory or an archive. They refuse white space around their value,
	// for the reason given at usertext.CheckTrimmed.
	pathFlags = []string{"checkout", "etcd-password-file", "etcd-tls", "from", "identity", "snapshot", "tls"}
	// dataFlags hold a service's own data, such as a key, which may begin or end with a space.
	dataFlags = []string{"after", "header", "key", "principal"}
)

// fromEnvironment fills in unset flags from environment variables that are not empty. A flag that
// package server lacks has another prefix, because names such as listen have another meaning there.
func fromEnvironment(flags *pflag.FlagSet) (errs error) {
	flags.VisitAll(func(f *pflag.Flag) {
		suffix := strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
		name := "UNDERSTUDYCTL_" + suffix
		if slices.Contains(sharedFlags, f.Name) {
			// To ignore the variable would send the command to another cluster than intended.
			if os.Getenv(name) != "" {
				errs = errors.Join(errs, usageError{fmt.Errorf("%s has no effect; set UNDERSTUDY_%s", name, suffix)})
			}
			name = "UNDERSTUDY_" + suffix
		}

		if f.Changed {
			return
		}
		if err := setFromVariable(flags, f.Name, name); err != nil {
			errs = errors.Join(errs, usageError{err})
		}
	})
	return errs
}

// setFromVariable sets a flag from an environment variable, unless the variable is empty.
func setFromVariable(flags *pflag.FlagSet, flagName, variable string) error {
	value, err := usertext.Getenv(variable)
	if err != nil {
		return err
	}

	// White space around a key is more likely to come from a file of variables than to be meant.
	// The flag remains for a key that really has it.
	if slices.Contains(pathFlags, flagName) || slices.Contains(dataFlags, flagName) {
		if err := usertext.CheckTrimmed(value); err != nil {
			return fmt.Errorf("%s: %w", variable, err)
		}
	}

	value = usertext.Trim(value)
	if value == "" {
		return nil
	}
	if err := flags.Set(flagName, value); err != nil {
		return fmt.Errorf("%s: %w", variable, withForm(err))
	}
	return nil
}

// trimFlags removes the white space that pflag keeps around text, and around the elements of lists.
func trimFlags(flags *pflag.FlagSet) (errs error) {
	flags.Visit(func(f *pflag.Flag) {
		if err := trimFlag(f); err != nil {
			errs = errors.Join(errs, usageError{fmt.Errorf("--%s: %w", f.Name, err)})
		}
	})
	return errs
}

func trimFlag(f *pflag.Flag) error {
	list, isList := f.Value.(pflag.SliceValue)
	switch {
	case slices.Contains(dataFlags, f.Name):
		return nil
	case slices.Contains(pathFlags, f.Name):
		return usertext.CheckTrimmed(f.Value.String())
	case isList:
		var trimmed []string
		for _, element := range list.GetSlice() {
			trimmed = append(trimmed, usertext.Trim(element))
		}
		return list.Replace(trimmed)
	case f.Value.Type() == "string":
		return f.Value.Set(usertext.Trim(f.Value.String()))
	default:
		return nil
	}
}

// withForm adds a valid form to an error of pflag about a value. It returns other errors unchanged.
func withForm(err error) error {
	invalid, ok := errors.AsType[*pflag.InvalidValueError](err)
	if !ok {
		return err
	}

	switch kind := invalid.GetFlag().Value.Type(); {
	case kind == "bool":
		return fmt.Errorf("%w; %s", err, usertext.BoolForm)
	case kind == "duration":
		return fmt.Errorf("%w; %s", err, usertext.DurationForm)
	case strings.HasPrefix(kind, "int"), strings.HasPrefix(kind, "uint"):
		return fmt.Errorf("%w; %s", err, usertext.NumberForm)
	default:
		return err
	}
}
