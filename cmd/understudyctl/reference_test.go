package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/understudy-rpc/understudy/internal/testutil/reference"
)

func TestReference(t *testing.T) {
	const page = "../../docs/reference/understudyctl.md"
	root := newRoot()
	commands := leaves(root)
	reference.Section(t, page, "overview", textBlock(root.Long))
	reference.Section(t, page, "commands", commandTable(commands))
	reference.Section(t, page, "global flags", globalFlagTable(root))
	reference.Section(t, page, "flags", localFlagTable(commands))
	reference.Section(t, page, "columns", textBlock(columns))
}

// leaves returns the commands below cmd that have no subcommands, in the order of the help.
func leaves(cmd *cobra.Command) (all []*cobra.Command) {
	if !cmd.HasSubCommands() {
		return []*cobra.Command{cmd}
	}
	for _, sub := range cmd.Commands() {
		all = append(all, leaves(sub)...)
	}
	return all
}

func commandTable(commands []*cobra.Command) string {
	var rows [][]string
	for _, cmd := range commands {
		line := strings.TrimSuffix(cmd.UseLine(), " [flags]")
		rows = append(rows, []string{commandSpan(line), cmd.Short})
	}
	return reference.Table([]string{"Command", "Purpose"}, rows)
}

func globalFlagTable(root *cobra.Command) string {
	var rows [][]string
	root.PersistentFlags().VisitAll(func(f *pflag.Flag) {
		text := textOfFlag(f)
		rows = append(rows, []string{text.syntax, text.meaning})
	})
	return reference.Table([]string{"Flag", "Meaning"}, rows)
}

// localFlagTable has one row for a flag that means the same in several commands.
func localFlagTable(commands []*cobra.Command) string {
	var flags []flagText
	commandsOf := map[flagText][]string{}
	for _, cmd := range commands {
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			text := textOfFlag(f)
			if !slices.Contains(flags, text) {
				flags = append(flags, text)
			}
			commandsOf[text] = append(commandsOf[text], commandSpan(cmd.CommandPath()))
		})
	}

	var rows [][]string
	for _, text := range flags {
		rows = append(rows, []string{strings.Join(commandsOf[text], ", "), text.syntax, text.meaning})
	}
	return reference.Table([]string{"Commands", "Flag", "Meaning"}, rows)
}

type flagText struct{ syntax, meaning string }

// textOfFlag splits the line that the help prints for f, because only that line omits a zero
// default.
func textOfFlag(f *pflag.Flag) flagText {
	var alone pflag.FlagSet
	alone.AddFlag(f)
	syntax, meaning, _ := strings.Cut(strings.TrimSpace(alone.FlagUsages()), "  ")
	return flagText{"`" + syntax + "`", strings.TrimSpace(meaning)}
}

// commandSpan formats a command line as code, without the program's name.
func commandSpan(line string) string { return "`" + strings.TrimPrefix(line, "understudyctl ") + "`" }

func textBlock(text string) string { return "```text\n" + strings.TrimRight(text, "\n") + "\n```\n" }
