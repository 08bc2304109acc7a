package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/internal/testutil/reference"
)

func TestReference(t *testing.T) {
	const page = "../../docs/reference/understudyctl.md"
	root := newRoot()
	reference.Section(t, page, "overview", textBlock(root.Long))
	reference.Section(t, page, "global flags", textBlock(root.PersistentFlags().FlagUsagesWrapped(helpWidth)))

	var rows [][]string
	var sections strings.Builder
	var describe func(cmd *cobra.Command)
	describe = func(cmd *cobra.Command) {
		name := strings.TrimPrefix(cmd.CommandPath(), root.Name()+" ")
		rows = append(rows, []string{fmt.Sprintf("[`%s`](#%s)", name, strings.ReplaceAll(name, " ", "-")), cmd.Short})
		fmt.Fprintf(&sections, "\n### %s\n\n%s", name, textBlock(helpOf(cmd)))
		for _, sub := range cmd.Commands() {
			describe(sub)
		}
	}
	for _, cmd := range root.Commands() {
		describe(cmd)
	}
	reference.Section(t, page, "commands", reference.Table([]string{"Command", "Purpose"}, rows)+sections.String())
}

const helpWidth = 110

// helpOf returns the help of a command, without the global flags.
func helpOf(cmd *cobra.Command) string {
	parts := []string{cmd.UseLine()}
	for _, part := range []struct{ heading, text string }{
		{"", cmd.Long},
		{"Examples:\n", cmd.Example},
		{"Flags:\n", cmd.LocalFlags().FlagUsagesWrapped(helpWidth)},
	} {
		if part.text != "" {
			parts = append(parts, part.heading+part.text)
		}
	}
	return strings.Join(parts, "\n\n")
}

func textBlock(text string) string { return "```text\n" + strings.TrimRight(text, "\n") + "\n```\n" }
